"""The manual's commands that resize unedited Trainer and Accelerate scripts."""
