#!/bin/bash
# Run one fleet on all nodes of a Slurm job. Submit it from a shared directory:
#     sbatch examples/slurm.sh train.py --its-options
# Two minutes before the time limit, the workers write a checkpoint and the job is requeued to resume.
# On preemption they have only the grace time that the cluster is configured to give.
#SBATCH --job-name=shoal
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --cpus-per-task=4
#SBATCH --signal=TERM@120
#SBATCH --requeue
#SBATCH --open-mode=append

export RUN_DIR=$PWD/runs/slurm-$SLURM_JOB_ID
export WORKERS=${WORKERS:-$SLURM_CPUS_PER_TASK} OMP_NUM_THREADS=1
export PORT=${PORT:-7000}
export FIRST=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)
export SHOAL_TOKEN=$(head -c 16 /dev/urandom | od -An -tx1 | tr -d " \n")
export RESUME=$([ -e "$RUN_DIR/events.jsonl" ] && echo --resume)

srun --kill-on-bad-exit=0 bash -c '
    address=$(hostname -I | cut -d " " -f 1)    # must be reachable from the other nodes
    if [ "$SLURM_PROCID" = 0 ]; then where=(--port "$PORT" $RESUME); else where=(--join "$FIRST:$PORT"); fi
    exec shoal run --bind "$address" "${where[@]}" --run-dir "$RUN_DIR" --workers "$WORKERS" "$@"
' shoal "$@"
status=$?
if [ $status = 75 ]; then scontrol requeue "$SLURM_JOB_ID"; fi    # 75: stopped and resumable
exit $status
