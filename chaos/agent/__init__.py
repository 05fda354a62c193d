"""The chaos agent injects faults into the processes of one machine, for an administrator on another machine. It only
runs if it is started explicitly.

An order can kill processes of this machine. So an order needs the certificate of a cluster administrator, reaches only
the processes that the agent's configuration names, and must be one of a few kinds. The agent undoes each order by
itself at a deadline, and logs every order.

Start with ``orders``, which carries them out. ``server`` receives them, ``config`` names the processes, and ``cli`` is
the command.
"""
