"""The volumes of pods. Start reading at ``volumes``, which creates and updates all volumes of a pod.

``pod_sources`` and ``pod_certificates`` get the contents from the API. Each other module serves one type of volume.
"""
