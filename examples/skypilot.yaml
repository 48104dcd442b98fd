# One run on four spot machines. NOT RUN: it is only validated against SkyPilot's schema.
#     sky jobs launch examples/skypilot.yaml --env RUN_DIR=s3://my-bucket/runs/first --env AWS_REGION=us-east-1
# Launch it from a directory with train.py and a checkout of shoal. The machines need access to the bucket.
# When one machine is preempted, SkyPilot ends all four and starts new ones, usually in another region.
# No worker survives that, so the run continues from its last checkpoint in the bucket.
# For a script that does not call shoal, say how it resumes instead of --scaling:
#     --resume-args '--resume {checkpoint}' --resume-from '${SHOAL_RUN_DIR}/out/*.pt' train.py --out '${SHOAL_RUN_DIR}/out'
# Only its rank 0 may then read the checkpoint.
# Exit code 75 is retried without a limit, also if the script keeps being killed. Watch the first hours.
name: shoal
num_nodes: 4
workdir: .

resources:
  infra: aws # the bucket's cloud. With aws/REGION, the machines also stay in its region
  accelerators: L4:4
  use_spot: true
  job_recovery:
    recover_on_exit_codes: [75] # stopped and resumable

envs:
  RUN_DIR: null
  AWS_REGION: null # the bucket's, wherever the machines run
  REFERENCE_BATCH: "512" # the global batch that the script's learning rate is tuned for

setup: |
  pip install uv
  uv venv --allow-existing --python 3.15 ~/shoal-env
  uv pip install --python ~/shoal-env './shoal[bucket,report]'

run: |
  export PATH=~/shoal-env/bin:$PATH
  address=$(echo "$SKYPILOT_NODE_IPS" | sed -n "$((SKYPILOT_NODE_RANK + 1))p")
  shoal run --auto-resume --run-dir "$RUN_DIR" --bind "$address" \
    --gather-machines "$SKYPILOT_NUM_NODES" --workers "$SKYPILOT_NUM_GPUS_PER_NODE" \
    --scaling "auto:$REFERENCE_BATCH" train.py
