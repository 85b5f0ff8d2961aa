"""Load the code of the user, and list the files on which a job depends.

The reuse of jobs, the run folder's copies and the hosts' copies all depend on this one inventory. Only
imported modules and the entries of the key ``files`` are copied (``file_sets.py``). Other files that the code
reads lead to a note, or to the refusal of a host (``launch/hosts/missing_files.py``).
"""
