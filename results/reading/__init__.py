"""Read one or several run folders into a ``Run``, whose data frames hold the logged events."""
