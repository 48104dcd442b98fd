#!/bin/bash
# Run one fleet on all nodes of a Slurm job. Submit it from a shared directory:
#     sbatch --nodes=4 --gpus-per-node=8 --cpus-per-task=32 examples/slurm.sh --scaling auto:512 train.py --its-options
# For a script that does not call shoal, say how it resumes instead of --scaling:
#     sbatch examples/slurm.sh --resume-args '--resume {checkpoint}' --resume-from 'out/*.pt' train.py
# If it saves on SIGUSR1, also give sbatch --signal=USR1@120.
# Each node starts WORKERS workers: by default one per GPU, or one per CPU if it has no GPU.
# Two minutes before the time limit, the workers are told to save and stop, and the job is requeued to resume.
# On preemption they have only the cluster's grace time, by default 30 s.
#SBATCH --job-name=shoal
#SBATCH --ntasks-per-node=1
#SBATCH --cpus-per-task=4
#SBATCH --nodes=2
#SBATCH --no-kill
#SBATCH --signal=TERM@120
#SBATCH --requeue
#SBATCH --open-mode=append

export RUN_DIR=$PWD/runs/slurm-$SLURM_JOB_ID
export PORT=${PORT:-$((20000 + SLURM_JOB_ID % 10000))}    # jobs can share a node
export DRAIN_SECONDS=${DRAIN_SECONDS:-110}                # must be below the time in --signal
export NODES=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | wc -l)
export FIRST=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)
# This script runs on the first node, whose own name can resolve to loopback.
ADDRESS=$(getent ahostsv4 "$FIRST" | cut -d " " -f 1 | grep -v -m 1 '^127\.')
export ADDRESS=${ADDRESS:-$(hostname -I | cut -d " " -f 1)}
export SHOAL_TOKEN=$(head -c 16 /dev/urandom | od -An -tx1 | tr -d " \n")
# A preemption also signals this shell. If it ended, Slurm would kill the workers before they checkpoint.
trap : TERM USR1 USR2

ends() { cat "$RUN_DIR/events.jsonl" 2>/dev/null | grep -E '"kind": ?"end"'; }
ends_before=$(ends | wc -l)

# With --no-kill, a job can outlive its first node and this script. Nothing would then end or requeue it.
# The other nodes train on until Slurm has dropped that node, and ask it only after a takeover.
requeue_without_first_node() {
    while sleep 10 && kill -0 $$; do
        grep -q '"takeover": true' "$RUN_DIR/control.json" || continue
        nodes=$(squeue --noheader --jobs "$SLURM_JOB_ID" --states RUNNING --format %N)
        if [ -n "$nodes" ] && ! scontrol show hostnames "$nodes" | grep -qxF "$FIRST"; then
            scontrol requeue "$SLURM_JOB_ID"
        fi
    done
}
export -f requeue_without_first_node

# In Slurm 22.05 to 23.02, srun does not inherit --cpus-per-task.
srun --no-kill --kill-on-bad-exit=0 --wait=0 --cpus-per-task="$SLURM_CPUS_PER_TASK" bash -c '
    if [ "$SLURMD_NODENAME" = "$FIRST" ]; then
        role=(--bind "$ADDRESS" --port "$PORT" --auto-resume --gather-machines "$NODES")
    else
        role=(--join "$ADDRESS:$PORT")
        requeue_without_first_node >/dev/null 2>&1 &
    fi
    workers=${WORKERS:-$((SLURM_GPUS_ON_NODE > 0 ? SLURM_GPUS_ON_NODE : SLURM_CPUS_PER_TASK))}
    exec shoal run "${role[@]}" --run-dir "$RUN_DIR" --workers "$workers" --drain-seconds "$DRAIN_SECONDS" "$@"
' shoal "$@"
status=$?

# srun returns the highest exit code, even that of a node whose loss the run survived.
new_ends=$(ends | tail -n "+$((ends_before + 1))")
if [ -n "$new_ends" ]; then
    status=$(ends | tail -n 1 | sed -E 's/.*"exit_code": ?([0-9]+).*/\1/')
fi
# 75 means stopped and resumable. Without saved progress, the job would repeat forever.
if [ "$status" = 75 ] && grep -qE '"has_progressed": ?true' <<<"$new_ends"; then
    # In any other state the job was cancelled, or Slurm requeues it itself.
    if [ "$(squeue --noheader --jobs "$SLURM_JOB_ID" --format %T)" = RUNNING ]; then
        scontrol requeue "$SLURM_JOB_ID"
    fi
fi
exit "$status"
