"""The candidates of a hyperparameter tuning, and the values that it takes from an earlier run."""
