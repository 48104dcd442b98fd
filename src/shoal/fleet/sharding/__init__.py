"""What FSDP2 sees of a run with ``--replica-size``: its mesh, and the group behind that."""
