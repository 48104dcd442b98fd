"""Scripts composed at random from common features give the plain loop's and DDP's result."""
