"""Write the report, with its verdict and its tables, and the files for other tools."""
