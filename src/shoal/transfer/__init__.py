"""How weights travel between workers whose replicas differ: published, fetched, passed on in a chain.

Threads and sockets only. :mod:`.server` serves immutable snapshots under names, :mod:`.fetch` gets one
and verifies every block of it, :mod:`.chain` passes a snapshot on while it is still arriving,
:mod:`.pull` fetches in the background, :mod:`.shared` short-cuts all that on one host.
"""
