# One fleet on four pods. NOT RUN ON A CLUSTER: checked against the Kubernetes schema only.
# It needs Kubernetes 1.33, all ports open between the pods, and:
#   - an image with shoal and train.py,
#   - a ReadWriteMany PersistentVolumeClaim named shoal-runs,
#   - kubectl create secret generic shoal --from-literal=token=$(openssl rand -hex 16)
apiVersion: batch/v1
kind: Job
metadata:
  name: shoal
spec:
  completionMode: Indexed
  completions: 4
  parallelism: 4
  backoffLimitPerIndex: 3
  podFailurePolicy:
    rules:
      - action: Ignore
        onPodConditions:
          - { type: DisruptionTarget, status: "True" }
      # Stopped and resumable.
      - action: Ignore
        onExitCodes: { operator: In, values: [75] }
      # A usage error. It can be one refused pod, so the others continue.
      - action: FailIndex
        onExitCodes: { operator: In, values: [2] }
  template:
    spec:
      restartPolicy: Never
      enableServiceLinks: false
      terminationGracePeriodSeconds: 90 # above --drain-seconds
      containers:
        - name: shoal
          image: your-image
          command:
            - sh
            - -c
            - |
              # The first pod creates the run. After that, any pod can join it or resume it.
              until [ "$JOB_COMPLETION_INDEX" = 0 ] || [ -s "$RUN_DIR/events.jsonl" ]; do sleep 1; done
              # A launcher that leaves a continuing run exits with 0, but an evicted pod must be replaced.
              trap 'kill $!; wait $!; exit 75' TERM
              shoal run --auto-resume --sigterm-is-notice --bind "$POD_IP" --run-dir "$RUN_DIR" \
                --workers 4 train.py &
              wait $!
          env:
            - name: RUN_DIR
              value: /runs/train-1
            - name: POD_IP
              valueFrom:
                fieldRef: { fieldPath: status.podIP }
            - name: SHOAL_TOKEN
              valueFrom:
                secretKeyRef: { name: shoal, key: token }
          resources:
            # For GPUs, add one nvidia.com/gpu per worker.
            limits: { cpu: "4", memory: 8Gi }
          volumeMounts:
            - { name: runs, mountPath: /runs }
            - { name: shm, mountPath: /dev/shm }
      volumes:
        - name: runs
          persistentVolumeClaim: { claimName: shoal-runs }
        - name: shm
          emptyDir: { medium: Memory }
