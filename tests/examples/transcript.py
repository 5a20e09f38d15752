"""Extracts the console examples of a Markdown page and runs them in a shell.

In a ```console block, a line that starts with `$ ` is a command, and a trailing backslash continues
it. The lines up to the next command are its expected output. `...` matches any text within a line.
On a line of its own, it matches any number of lines.
"""

import contextlib
import os
import pty
import re
import select
import signal
import subprocess
import time
from dataclasses import dataclass, field

COMMAND_TIMEOUT = 180  # seconds; only a failing test waits this long
END = "<end of command>"
# Bash reports a killed background job at an unpredictable later command.
JOB_NOTICE = re.compile(r"bash: line \d+: +\d+ (Killed|Terminated).*\n")
STYLE = re.compile(r"\x1b\[[0-9;]*m")  # curl prints header names in bold


@dataclass
class Example:
    """One command, with its line number in the page and its expected lines of output."""

    line: int
    command: str
    expected: list = field(default_factory=list)

    def matches(self, output):
        pattern = "".join(
            r"(?:.*\n)*" if line == "..." else ".*".join(map(re.escape, line.split("..."))) + "\n"
            for line in self.expected)
        lines = output.rstrip().splitlines()
        return bool(re.fullmatch(pattern, "".join(line.rstrip() + "\n" for line in lines)))


def extract(page):
    """Returns the examples in the text of a page. Raises ValueError if there are none."""
    examples = []
    for block in re.finditer(r"^```console\n(.*?)^```$", page, re.MULTILINE | re.DOTALL):
        first = page.count("\n", 0, block.start(1)) + 1
        if not block[1].startswith("$ "):
            raise ValueError(f"line {first}: a console block must start with `$ `")
        for number, line in enumerate(block[1].splitlines(), first):
            if line.startswith("$ "):
                examples.append(Example(number, line[2:]))
            elif examples[-1].command.endswith("\\"):
                examples[-1].command += "\n" + line
            else:
                examples[-1].expected.append(line)
    if not examples:
        raise ValueError("the page has no ```console examples")
    return examples


class Shell:
    """A Bash session in its own process group, which is killed when the session closes.

    Output goes to a pseudo-terminal, because redis-cli and curl format it differently for a pipe.
    """

    def __init__(self, directory, environment):
        self.terminal, output = pty.openpty()
        self.process = subprocess.Popen(
            ["bash", "--noprofile", "--norc"], cwd=directory, env=environment, text=True,
            stdin=subprocess.PIPE, stdout=output, stderr=output, start_new_session=True)
        os.close(output)

    def run(self, command):
        """Runs a command and returns its exit status and output. The status is None on timeout."""
        self.process.stdin.write(f"{{ {command}\n}} < /dev/null; echo \"{END} $?\"\n")
        self.process.stdin.flush()
        deadline, received = time.monotonic() + COMMAND_TIMEOUT, b""
        while True:
            text = received.decode(errors="replace").replace("\r", "")
            text = STYLE.sub("", JOB_NOTICE.sub("", text))
            if end := re.search(rf"{END} (\d+)\n", text):
                return int(end[1]), text[:end.start()]
            remaining = deadline - time.monotonic()
            if remaining <= 0 or not select.select([self.terminal], [], [], remaining)[0]:
                return None, text
            try:
                chunk = os.read(self.terminal, 65536)
            except OSError:  # Linux reports a closed terminal as an error
                chunk = b""
            if not chunk:
                return self.process.wait() or 1, text
            received += chunk

    def close(self):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()
        self.process.stdin.close()
        os.close(self.terminal)
