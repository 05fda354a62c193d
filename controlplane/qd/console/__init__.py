"""The console: a web page that shows a cluster live.

Start with ``server``, which serves the files in ``page`` and handles the buttons. ``live`` builds the content from
these parts:

- ``replicas``, ``workload``, ``pod``, ``problems`` and ``forecast`` are the sections of the page. ``objects`` caches
  the objects that they show, and ``log_text`` cleans logs.
- ``workload`` takes its ``rows`` from ``controllers``, ``autoscalers`` and ``services``. ``pod_health`` judges the
  pods, and ``applications`` decides whether the applications serve.
- ``writer`` writes regularly, and ``history`` measures from these writes how well the cluster has served.
- ``machine`` adds the processes, links and chaos runs of a local cluster.

``live_view`` opens all this for a command.
"""
