"""Reads, follows and writes the secrets of an app in a Cinnabar cluster.

    app = cinnabar_client.load()
    app.on_change(reconnect)
    cinnabar_client.write("shop", {"DB_USER": user, "DB_PASSWORD": password})

The settings come from the environment variables that the `cinnabar` command reads.
"""

from ._app import App, Values, load
from ._servers import Error
from ._write import Put, Written, write

__all__ = ["App", "Error", "Put", "Values", "Written", "load", "write"]
