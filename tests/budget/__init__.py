"""CI's CPU time: how it is measured, what the repository has recorded, and the budget for it."""
