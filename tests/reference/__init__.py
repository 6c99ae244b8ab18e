"""The reference workload: an application with a database, and the ordinary edits that its owner makes in a year.

``shop/`` has the application and its stack files. ``edits.py`` generates the steps, and ``rules.py`` judges each one.
The same steps run the same ``swarmctl`` commands in the simulator (``simulated.py``) and on real nodes (``real.py``).

After each command, no acknowledged row is lost unless the user confirmed that, and the site is up if a working version
was there to keep. The exit code is 0 exactly if the site works as requested. If something is wrong, ``swarmctl why``
reports it, and its remedy works.
"""
