"""The lowest layer: parts that several packages need, and that know neither Raft nor Kubernetes' objects.

Start with ``errors``, ``clock``, ``rand`` and ``limits``, which nearly every module uses. ``releases`` lists the
earlier releases, ``failpoints`` lets tests kill a process at a durable step, and ``byte_limited_cache`` is a cache.

    files           files and directories that survive crashes and hostile neighbours
    formats         bytes, text, times and JSON
    security        certificates and identities
    event_loop      sharing an event loop, and ending its tasks
    timing          how long to wait, and how often to retry
    processes       the parts of every process, and starting other programs
    host            what the operating system offers
    agent_state     the files of a node's agent that other programs read

``tether_helper`` and ``user_namespace_helper`` are small programs. A running agent starts them by their paths, even
after pip has installed the next release, so they must not move.
"""
