"""The backup gateway: the process through which agents save and restore volumes. The appointed manager starts it.

A repository of restic has one master key, so whoever can write to it can also read all of it. Agents therefore never
get the real repository. For each job, the gateway shows restic on the node a *view*: a repository with its own key,
which contains only that job's volumes. The gateway translates between both keys, and verifies each upload.

Invariants, whatever a node sends:

1. A node reads only the directories that its job names.
2. A job adds files to the repository. It deletes only its own lock, and overwrites nothing. Only the gateway's own
   reads decide that a pack is bad and leaves the index.
3. The index lists a blob only under the hash of its content, so no upload can displace the data of another backup.
4. A new snapshot refers only to blobs of its parent's view, and to blobs that the node has uploaded.

``jobs``            receives the controller's requests; start reading here
``transfer``        answers the requests of restic for one job. It calls the agent, so it needs no port.
``view``            the repository that a node sees
``uploads``         verifies and stores what a node sends
``upkeep``          trials and prunes
``repair``          keeps the index true when packs are lost or damaged
``access``          the threads, the progress and the lock of a job
``repository``      the real repository
``lock``            keeps a prune away during a backup
``restic_format``   restic's encryption, packs, indexes and trees
"""
