"""The parts of ``shoal advise`` that run a recipe or the simulator."""
