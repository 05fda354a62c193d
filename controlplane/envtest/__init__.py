"""Quarterdeck in the place of the two programs that controller-runtime's envtest starts, and ``qd envtest``.

``cli`` has the commands, and ``scripts`` writes the files that envtest runs. They start ``etcd``, which only tells
where data belongs, and ``apiserver``, which runs ``control_plane``: one replica, with ``nodes`` if it is a whole
cluster. ``flags`` translates kube-apiserver's flags, ``plugins`` has the admission plugins that only such flags ask
for, and ``first_objects`` creates what a new kube-apiserver has. ``lifetime`` ends both programs with the test.
``standalone`` does envtest's part for other languages.

The package is no part of ``qd`` or ``testing``, because the scripts that users have saved name its modules.

Every test package starts both programs, so ``etcd``, ``lifetime`` and this file import as little as possible,
and ``quick_start`` shortens the imports of ``apiserver``.
"""
