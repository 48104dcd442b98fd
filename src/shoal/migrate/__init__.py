"""The only package that knows earlier releases. It imports nothing of shoal but ``_support`` and ``errors``.

It has ordered tables of functions from stored data to stored data, which the few readers of stored files
call. All other code reads only today's formats. A worker's state is in :mod:`.states`.

Nothing here changes a stored file. The launcher imports some of these modules, so this one imports none.
"""
