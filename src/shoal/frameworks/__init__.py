"""What trainers and the Accelerate port share: the frameworks' packages, files and directories."""
