"""Records a program's loops, and takes a resumed program back to the loop of its checkpoint."""
