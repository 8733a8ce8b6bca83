"""Dovecot's IMAP server stores, flags and expunges the messages of one mailbox on two mounts at once."""

import imaplib
import os
import tempfile

from common import A, B, finish, get, put, start
from recipes import recipe

MESSAGES = 30
NOBODY = 65534
RECIPES = {mount: recipe("mail_location", mount) for mount in (A, B)}


def ok(answer):
    status, data = answer
    assert status == "OK", answer
    return data


def connect(mount):
    """Starts a server that is already logged in, on a pipe."""
    config = f"{scratch}/{os.getpid()}.conf"
    settings = f"ssl = no\nbase_dir = {scratch}\nlog_path = {scratch}/log\nstats_writer_socket_path =\n"
    put(config, (settings + RECIPES[mount]).encode())
    server = imaplib.IMAP4_stream(f"USER=ann HOME={scratch} /usr/lib/dovecot/imap -c {config} 2>>{scratch}/log")
    ok(server.select())
    return server


def message(writer, number):
    return f"Subject: <{writer}.{number}>\r\n\r\n".encode() + b"text\r\n" * 500 * number


def work(writer, mount):
    server = connect(mount)
    for number in range(MESSAGES):
        ok(server.append("INBOX", None, None, message(writer, number)))
        (uid,) = ok(server.uid("SEARCH", "SUBJECT", f'"<{writer}.{number}>"'))
        ok(server.uid("STORE", uid, "+FLAGS", r"(\Flagged)" if number % 3 else r"(\Deleted)"))
        ok(server.uid("EXPUNGE", uid))
    server.logout()


os.mkdir(f"{A}/mail")
if os.getuid() == 0:
    # Dovecot does not keep mail as root.
    os.chown(f"{A}/mail", NOBODY, NOBODY)
    os.setgid(NOBODY)
    os.setuid(NOBODY)
with tempfile.TemporaryDirectory() as scratch:
    try:
        connect(A).logout()
        finish(*[start(work, writer, mount) for writer, mount in enumerate((A, B, A, B))])
        expected = sorted(message(writer, number) for writer in range(4) for number in range(MESSAGES) if number % 3)
        for mount in (A, B):
            reader = connect(mount)
            parts = ok(reader.fetch("1:*", "(BODY.PEEK[])"))
            assert sorted(part[1] for part in parts if isinstance(part, tuple)) == expected
            assert len(ok(reader.search(None, "FLAGGED"))[0].split()) == len(expected)
            reader.logout()
    finally:
        log = get(f"{scratch}/log").decode()
        print(log)
    assert "Error" not in log and "Panic" not in log
