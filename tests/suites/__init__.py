"""The official test suites of standards that Quarterdeck implements itself. Go fetches them as modules."""
