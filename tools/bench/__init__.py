"""The benchmarks: `make bench` compares Quarterdeck with etcd and Kubernetes, and `make scale` judges a large cluster.

Start with ``__main__`` for the first, and with ``scale`` for the second.

- A run: ``budget`` has its sizes and durations, ``cases`` lists its measurements, and ``context`` collects their
  ``figures``. ``report`` stores the figures, and ``page`` turns them into the benchmark page.
- Measurements: ``faults`` and ``gap``, ``address``, ``sizes``, ``checkperf``, ``api``, ``large``, ``non_voting``,
  ``idle``, ``disk_writes``, ``envtest``, ``volumes`` and ``growth``. ``load`` generates load for the etcd API,
  and ``watch_readers`` reads the watches of Kubernetes' API.
- The systems under test: ``peers`` (three members of either store), ``apiserver`` and ``stock``. ``go_programs`` builds
  etcd and KWOK, and ``release`` prepares an earlier release.
- Simulated nodes: ``kubelets``, ``agents`` and ``kwok``. ``observer``, ``prober``, ``usage`` and ``looplag`` watch a
  cluster, ``scale_costs`` prints its costs, and ``scale_verdict`` judges it.
- ``overload`` is the experiment of `make overload`, and a case of the benchmark.
- Programs for profiling: ``cost``, ``fronts`` and ``steps``, with ``definitions``.
"""
