"""Copy the Python environment to the nodes' own disks, to spare the shared file system's imports.

contents.py lists the environment and archive.py packs it, once for a job. node.py unpacks it, once
on each node, and job.py starts that on all nodes. startup.py runs in the copy whenever Python
starts.
"""
