"""Images for the ``process`` runtime. They come from files on the node or from registries, without a further program.

Start with ``store``.

| job | modules |
|---|---|
| find an image by its name, and unpack it once for all pods | ``store``, ``unpack`` |
| read the archives of ``docker save``, ``podman save``, ``buildah`` and ``skopeo`` | ``archive`` |
| pull images according to the pull policies of the pods | ``registry_images``, ``attempts``, ``credentials`` |
| keep private images from pods and nodes without credentials | ``permissions`` |
| use the Docker credentials and the HTTP proxies of the agent's user | ``docker_config``, ``proxies`` |
| download and store images | ``pull``, ``pulled`` |
| connect to the sources of images | ``registries`` (settings), ``registry`` and ``challenges`` (client), ``peers`` |
| choose the image for this machine's processor | ``platforms`` |
| give a container the program, user and environment of its image | ``container``, ``accounts`` |
| parse the names of images | ``names`` |

``runtime.helper`` mounts the unpacked files. Nodes with a container runtime use only ``names``, ``attempts``,
``credentials`` and ``permissions``. ``python -m node.images`` writes an archive that their runtime can import.
"""
