"""Programs written for release 0.1.0 keep working, and the files it wrote keep opening."""
