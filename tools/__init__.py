"""Tools for the development of Quarterdeck. They need a clone, and the wheel leaves them out.

* ``bench``, ``drill``: ``make bench``, ``make scale`` and ``make dr-drill``. ``harness`` has the code
  that they share with the end-to-end tests.
* ``native``, ``wheel``, ``version``: compile the modules and build the wheel. ``pythons`` tries the wheel.
* ``changed_python``: the only file that the wheel takes from here; it explains an upgrade of Python to users
* ``clean``: a step of ``make clean``
* ``ci``: the stages of ``.ci/run``
* ``release_check``, with ``release_steps`` and ``release_record``: the blocking set and the rotation
* ``image``, with ``debian`` and ``oci``: the container image
* ``kubernetes_schemas``: moves the API to another release of Kubernetes

Each tool is a program of its own. Start with its target in the Makefile.
"""
