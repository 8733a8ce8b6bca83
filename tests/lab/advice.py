"""The kinds of commands that `cairn explain` can print, read from its source, and which of them the lab has run.

A kind is a command with `{}` for each argument that varies, such as `cairn job retry {}`.
"""

import re
import shlex
from pathlib import Path

from lab import SOURCES, Host, wait
from procedures import ask, block

LITERAL = r'"((?:\\.|[^"\\])*)"'
# `Finding::run` adds a command, and only this crate can call it.
CRATE = SOURCES / "crates/services/alerts/src"
CALL = r"(?<!handle)\.run\(\s*"
# Variables that get their commands from a table, and how those are found.
TABLES = {("events.rs", "run"): rf'\((?="[a-z]){LITERAL}', ("mirrors.rs", "command"): rf'(?="cairn ){LITERAL}'}
VARIABLE = r"\{\w*\}|(?<=[ =])[A-Z][A-Z_]+(?=[ =]|$)"
ARGUMENT = r"""(?!-)(?:"[^"]*"|'[^']*'|[^\s"'])+"""
GATEWAYS = ["s3", "iscsi", "nvme"]
# The variables of these choose what the command does, so each value is a kind.
CHOICES = {
    "cairn {kind} list": ["cairn iscsi list", "cairn nvme list"],
    "cairn config set {MAX_OFFLINE_CS}=NUMBER": ["cairn config set mds.wd.max_offline_cs={}"],
    "cairn config set {MAX_OFFLINE_CS_HOSTS}=NUMBER": ["cairn config set mds.wd.max_offline_cs_hosts={}"],
    "cairn replication {verb} {machine}": [
        f"cairn replication {verb} {it}" for verb in ("switchover", "failback") for it in ("{}", "--vm {}")
    ],
    "cairn service create {kind} --hosts all": [f"cairn service create {it} --hosts all" for it in GATEWAYS],
    "cairn volume set {word} {key}-limit=0": [f"cairn volume set {{}} {it}-limit=0" for it in ("iops", "bandwidth")],
    "systemctl status --all 'cairn-{}@*'": [f"systemctl status --all 'cairn-{it}@*'" for it in GATEWAYS],
    "{variables} /etc/cairn/clusters/{cluster}/ha/scripts/{script} stop{args}": [
        "CAIRN_CLUSTER={} CAIRN_HA_NODE={} CAIRN_HA_RESOURCE={} /etc/cairn/clusters/{}/ha/scripts/{} stop {}"
    ],
}


def read_sources() -> dict[Path, str]:
    """The files that make findings, without their tests."""
    paths = [path for path in CRATE.rglob("*.rs") if path.name not in ("finding.rs", "tests.rs")]
    texts = {path: path.read_text().split("#[cfg(test)]\nmod tests")[0] for path in paths}
    return {path: text for path, text in texts.items() if "Finding" in text}


def templates(path: Path, code: str) -> list[str]:
    """The commands of a file, as it spells them."""
    found = re.findall(rf"{CALL}(?:format!\(\s*)?{LITERAL}", code)
    for name in re.findall(rf"{CALL}(?!format!)[&*]?([a-z_]\w*)", code):
        values = re.findall(TABLES.get((path.name, name), rf"let {name} =\s*format!\(\s*{LITERAL}"), code)
        assert values, f"{path}: the commands in `{name}` cannot be read; add it to TABLES"
        found += values
    return found


CODE = read_sources()
TEMPLATES = {it for path, code in CODE.items() for it in templates(path, code)}
assert TEMPLATES >= CHOICES.keys(), f"explain no longer prints {CHOICES.keys() - TEMPLATES}"
KINDS = {kind for it in TEMPLATES for kind in CHOICES.get(it, [re.sub(VARIABLE, "{}", it)])}
# Several units share a kind, such as `systemctl start {}`.
UNITS = {unit for code in CODE.values() for unit in re.findall(r"\bcairn-[a-z][a-z0-9-]*", code)}
followed: list[str] = []


def kind_of(command: str) -> str | None:
    """The most specific kind that fits."""
    bare = re.sub(r"^cairn -c \S+", "cairn", command)
    fitting = [kind for kind in KINDS if re.fullmatch(ARGUMENT.join(map(re.escape, kind.split("{}"))), bare)]
    return max(fitting, key=lambda kind: len(kind.replace("{}", "")), default=None)


def counted(command: str) -> str:
    """Notes a command that the caller is about to run."""
    assert kind_of(command), f"the source of explain has no command like `{command}`"
    followed.append(command)
    return command


def of_the_guide() -> list[str]:
    """The lines of the guide that procedures.py runs."""
    script = Path(__file__).with_name("procedures.py").read_text()
    calls = re.findall(r'\.follow\("([^"]+)", "([^"]+)"(?:, (\d))?\)', script)
    lines = [line for page, heading, index in calls for line in block(page, heading, int(index or 0))]
    return [re.split(r"\s+# on ", line)[0] for line in lines]


def never_run() -> list[str]:
    """The kinds, and the units, that neither this process nor procedures.py runs."""
    commands = followed + of_the_guide()
    units = [unit for unit in UNITS if not any(unit in command for command in commands)]
    return sorted([*KINDS - set(map(kind_of, commands)), *units])


def commands(host: Host, thing: str = "") -> dict[str, str]:
    """What `explain` prints now: each command once, with its purpose."""
    findings = (ask(host, f"explain {thing}") or {"findings": []})["findings"]
    return {it["command"]: it["purpose"] for finding in findings for it in finding["commands"]}


def printed(host: Host, words: str, thing: str = "") -> str:
    """Waits until `explain` prints a command with these words, and returns it."""
    found: list[str] = []

    def look() -> list[str]:
        found.extend(it for it in commands(host, thing) if f" {words}" in f" {it}")
        return found

    try:
        wait(f"explain prints `{words}`", look, 120)
    except TimeoutError as error:
        raise TimeoutError(f"{error}; it says:\n{host.attempt(f'cairn explain {thing}')[1]}") from None
    return found[0]


def ends(host: Host, rule: str) -> None:
    wait(f"{rule} ends", lambda: (ask(host, f"explain {rule}") or {}).get("findings") == [], 120)


def follow(host: Host, command: str, typed: str = "") -> str:
    """Runs a command of `explain`, and returns its output."""
    print(f"{host.name}# {command}", flush=True)
    code, said = host.attempt(counted(command), typed)
    is_status = command.startswith("systemctl status")
    # For a unit that is not active, `systemctl status` ends with 3.
    assert code == 0 or (code == 3 and is_status), f"{command}: {code}\n{said}"
    assert "Loaded: loaded" in said or not is_status, f"{command} shows no unit:\n{said}"
    assert "No entries" not in said or " -u " not in command, f"{command} names a unit that has never run"
    return said


def confirm(host: Host, command: str) -> None:
    """As `follow`, on a terminal that answers yes."""
    print(f"{host.name}# {command}", flush=True)
    host.run_confirmed(counted(command))


def start_by_hand(host: Host, command: str) -> None:
    """As `follow`, for a command that does not end. It runs as the unit `by-hand`."""
    print(f"{host.name}# {command}", flush=True)
    line = shlex.quote(f"exec {counted(command)}")
    host.run(f"systemd-run --collect --unit=by-hand --service-type=exec sh -c {line}")
