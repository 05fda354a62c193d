"""Backs up and restores the persistent volumes of this node, when the backup controller asks for it.

``jobs``          receives the controller's requests and runs the jobs; start reading here
``saving``        makes a consistent snapshot of volumes that pods write to
``copying``       the temporary copy that keeps the pause short, through ``copy_helper``
``quiescing``     runs hooks, and undoes their freezes through ``thaw_helper``
``symlinks``      keeps restic inside the volumes while their pods run, through ``symlinks_helper``
``reading``       restores a volume
``relay``         connects restic to the backup gateway
``hooks``         the commands in Velero's annotations
``pause``         stops and resumes the processes of pods
``fence``         pauses pods whose volumes may have moved to another node
``files``         examines and changes the files of volumes, through ``files_helper``
``processes``     starts the helpers that talk to the agent
"""
