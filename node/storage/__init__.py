"""The volumes of pods. Start reading at ``volumes``, which creates and updates all volumes of a pod.

``pod_sources`` and ``pod_certificates`` get the contents from the API, and ``volume_files`` writes them.
``memory_volumes``, ``nfs_volumes``, ``device_volumes`` and ``persistent_volumes`` each serve one type of volume.
``mount_points`` keeps mounts outside the folders of pods, and ``slow_calls`` keeps a silent NFS server from blocking
the agent.
"""
