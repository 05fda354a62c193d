"""The private and undocumented names of libraries that we use, and their behaviour. One file for each library."""
