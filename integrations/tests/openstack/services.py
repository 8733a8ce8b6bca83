"""Runs Cinder's API, scheduler and volume services in one process, so that they need no message broker.

The arguments are Cinder's. It prints the port of the API, and ends when its standard input closes.
"""

import os
import sys
import warnings

from cinder import monkey_patch

monkey_patch.patch()


def main() -> None:
    # These modules must see the patched standard library.
    import eventlet
    import eventlet.wsgi
    from cinder import objects
    from cinder.common import config
    from cinder.db import migration

    objects.register_all()
    config.CONF(sys.argv[1:], project="cinder")
    migration.db_sync()

    from cinder import service
    from cinder.compute import nova
    from cinder.volume import api
    from cinder.wsgi import wsgi

    # The tests act as Nova. Only that may detach the volume of an instance, and it is told about growth.
    api.API.is_service_request = staticmethod(lambda context: True)
    nova.API.extend_volume = lambda *arguments: True
    application = wsgi.initialize_application()
    service.Service.create(binary="cinder-scheduler").start()
    for backend in config.CONF.enabled_backends:
        host = f"{config.CONF.host}@{backend}"
        service.Service.create(host=host, service_name=backend, binary="cinder-volume", coordination=True).start()
    # Cinder switches on its deprecation warnings, which would bury the output of a test.
    warnings.simplefilter("ignore")
    listener = eventlet.listen(("127.0.0.1", 0))
    eventlet.spawn(eventlet.wsgi.server, listener, application, log_output=False)
    print(listener.getsockname()[1], flush=True)
    eventlet.hubs.trampoline(sys.stdin.fileno(), read=True)
    os._exit(0)


if __name__ == "__main__":
    main()
