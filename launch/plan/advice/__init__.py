"""Notes and warnings about valid settings that the user should know about before a run."""
