"""Load the code of the user, and list the files on which a job depends."""
