"""Start a program by forking a process that has already run its imports."""
