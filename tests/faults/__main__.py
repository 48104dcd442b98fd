"""Run the campaign in its own namespaces: ``python -m tests.faults OUT SEED... [--jobs N] [--sharded]``."""

import os
import sys

# Every process, mount and link of the campaign ends with these namespaces.
ISOLATE = [
    *("unshare", *(["--map-root-user"] if os.geteuid() else [])),
    *("--net", "--pid", "--kill-child", "--mount-proc", "sh", "-c"),
    'mount -t tmpfs none /run && mount -t tmpfs none /dev/shm && "$@"',
    "sh",
]

if __name__ == "__main__":
    program = "import sys; from tests.faults.campaign import main; sys.exit(main())"
    os.environ.update(OMP_NUM_THREADS="1")
    os.execvp(ISOLATE[0], [*ISOLATE, sys.executable, "-c", program, *sys.argv[1:]])
