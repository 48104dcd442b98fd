# One fleet on four pods. NOT RUN ON A CLUSTER: checked against the Kubernetes schema only.
# It needs Kubernetes 1.33, all ports open between the pods, and:
#   - an image with shoal and train.py,
#   - a ReadWriteMany PersistentVolumeClaim named shoal-runs,
#   - kubectl create secret generic shoal --from-literal=token=$(openssl rand -hex 16)
apiVersion: v1
kind: Service
metadata:
  name: shoal
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    batch.kubernetes.io/job-name: shoal
---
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
      subdomain: shoal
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
              if [ "$JOB_COMPLETION_INDEX" != 0 ]; then
                role="--join shoal-0.shoal:7000"
              elif [ -s "$RUN_DIR/events.jsonl" ]; then
                role=--resume
              fi
              # A launcher that leaves a continuing run exits with 0, but an evicted pod must be replaced.
              trap 'kill $!; wait $!; exit 75' TERM
              shoal run $role --bind "$POD_IP" --port 7000 --run-dir "$RUN_DIR" \
                --gather-seconds 600 --workers 4 train.py &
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
