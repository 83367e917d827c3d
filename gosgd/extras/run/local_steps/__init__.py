"""Scripts whose workers make local steps and exchange weights: shared epochs, the reading of loops, the consensus."""
