"""Copies the Python environment to the nodes' own disks, so that ranks do not import from the
shared file system.

contents.py lists the environment and archive.py packs it, once for a job. node.py unpacks it, once
on each node, and job.py starts that on all nodes. startup.py runs in the copy whenever Python
starts.
"""
