"""What the scripts share. A and B are one directory, on two mounts."""

import os
import sys
import time
import traceback

A, B = sys.argv[1:3]


def fails(code, call, *args, **options):
    try:
        call(*args, **options)
    except OSError as error:
        assert error.errno == code, error
    else:
        raise AssertionError(f"{call.__name__}{args} succeeded")


def eventually(condition):
    """Waits for a condition. The test that runs the script has the deadline."""
    while not condition():
        time.sleep(0.02)


def start(work, *args):
    """Runs a function in a child process."""
    pid = os.fork()
    if pid == 0:
        try:
            work(*args)
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    return pid


def finish(*pids):
    for pid in pids:
        assert os.waitpid(pid, 0)[1] == 0


def put(path, data=b""):
    with open(path, "wb") as file:
        file.write(data)


def get(path):
    with open(path, "rb") as file:
        return file.read()
