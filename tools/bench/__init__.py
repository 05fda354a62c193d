"""`make bench`: compares our store with a real etcd on the same machine in one run. The results are in
docs/reference/benchmarks.md."""
