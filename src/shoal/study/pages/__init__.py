"""The HTML pages of studies, advice and simulations."""
