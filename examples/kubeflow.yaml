# One run on four pods of Kubeflow Trainer 2. NOT RUN: it is only validated against Trainer's API models.
# It needs what examples/kubernetes.yaml does: an image, the claim shoal-runs and the secret shoal.
# Trainer passes the size and the first pod's address in torchrun's PET_ variables.
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainingRuntime
metadata:
  name: shoal
  labels:
    trainer.kubeflow.org/framework: torch
spec:
  mlPolicy:
    torch: {}
  template:
    spec:
      replicatedJobs:
        - name: node
          template:
            metadata:
              labels:
                trainer.kubeflow.org/trainjob-ancestor-step: trainer
            spec:
              backoffLimit: 6
              podFailurePolicy:
                rules:
                  - action: Ignore
                    onPodConditions:
                      - { type: DisruptionTarget, status: "True" }
                  # The pod has left a run that is not finished.
                  - action: Ignore
                    onExitCodes: { operator: In, values: [75] } # also if the script keeps being killed
              template:
                spec:
                  restartPolicy: Never
                  enableServiceLinks: false
                  terminationGracePeriodSeconds: 90 # above --drain-seconds
                  containers:
                    - name: node
                      env:
                        - name: PET_LOCAL_ADDR
                          valueFrom:
                            fieldRef: { fieldPath: status.podIP }
                        - name: SHOAL_TOKEN
                          valueFrom:
                            secretKeyRef: { name: shoal, key: token }
                      volumeMounts:
                        - { name: runs, mountPath: /runs }
                        - { name: shm, mountPath: /dev/shm }
                  volumes:
                    - name: runs
                      persistentVolumeClaim: { claimName: shoal-runs }
                    - name: shm
                      emptyDir: { medium: Memory }
---
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainJob
metadata:
  name: train-1
spec:
  runtimeRef: { name: shoal, kind: TrainingRuntime }
  trainer:
    image: your-image
    numNodes: 4
    numProcPerNode: 4
    resourcesPerNode:
      # For GPUs, add one nvidia.com/gpu per worker.
      limits: { cpu: "4", memory: 8Gi }
    command:
      - shoal
      - run
      - --auto-resume
      - --sigterm-is-notice
      - --run-dir=/runs/train-1
      # Omit these two for a script that calls shoal.
      - --resume-args=--resume {checkpoint}
      - --resume-from=/runs/train-1/out/*.pt
      - train.py
      - --out=/runs/train-1/out
