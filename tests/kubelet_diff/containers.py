"""Directs the witnesses in the containers of one pod, and checks the rules that hold without any comparison.

A start or a postStart hook that *fails* does so only in the first run, so every pod comes to rest. Whatever *lasts*
waits for a step or for the end of the grace period, except for a postStart hook: a kubelet does nothing else meanwhile.
"""

from __future__ import annotations

import asyncio
import json
import signal
from collections import Counter, defaultdict

from tests.kubelet_diff.pods import LONG_GRACE_S, SHORT_GRACE_S, parts_of, role_of, spec_of
from tests.kubelet_diff.states import seen_facts

_POST_START_S = 2.0


def _send(writer, do, number=0, text=""):
    if not writer.is_closing():
        writer.write(json.dumps({"Do": do, "Number": number, "Text": text}).encode() + b"\n")


class Run:
    """One run of a container."""

    def __init__(self, writer, hello):
        self.writer, self.sees, self.born = writer, seen_facts(hello["sees"]), hello["born"]
        self.events = []
        self.exit_code = None
        #: The exit code that the status must show, because nothing else could end the run.
        self.certain_code = None
        self.is_alive = True
        self.is_hung = False
        #: Whether the history has given the node a reason to end this run, or to call it unready.
        self.is_disturbed = False
        #: The connections of the hook and the program that wait for their release.
        self.held = []
        self.requests = Counter()

    def send(self, *order):
        _send(self.writer, *order)

    def note(self, event):
        """Hooks and signals are delivered at least once."""
        if event not in self.events:
            self.events.append(event)

    def exit(self, code, message_path=""):
        if self.exit_code is None:
            self.exit_code, self.is_disturbed = code, True
            self.send("look")
            self.send("exit", code, message_path)

    def release(self):
        if self.held:
            _send(self.held.pop(0), "exit")


class Containers:
    def __init__(self, history):
        self._history, self._spec = history, spec_of(history)
        self._grace_s = self._spec.get("terminationGracePeriodSeconds")
        self._starting = []
        self.runs = defaultdict(list)
        self.violations = []
        #: Whether a step has told the node to stop the pod, and whether one may lead to that.
        self.is_stopping = self.may_stop = False
        #: A pod that must end at once gives its hooks a second. Whether they begin in that time is not compared.
        self.is_hurried = False

    def expect_stop(self, *, is_forced):
        self.is_stopping = self.may_stop = True
        self.is_hurried = is_forced or self._grace_s == 0

    def running(self, name):
        return next((one for one in self.runs.get(name, ()) if one.is_alive), None)

    def all_running(self):
        return [one for some in self.runs.values() for one in some if one.is_alive]

    async def serve(self, hello, reader, writer):
        name = hello["container"]
        acts = parts_of(self._history, name, "acts")
        if "hook" in hello:
            await self._hook(name, hello["hook"], acts.get(hello["hook"]), writer)
            await reader.read()
            return
        run = Run(writer, hello)
        self._begin(name, run, acts)
        try:
            async for line in reader:
                match json.loads(line):
                    case {"sees": facts}:
                        run.sees = seen_facts(facts)
                    case {"got": outcome}:
                        run.requests[outcome] += 1
                    case {"signal": number}:
                        run.note(signal.Signals(number).name)
                        self._signalled(name, run, acts.get("signal"))
        finally:
            self._check_cause(name, run, "was killed")
            run.is_alive = False

    def _begin(self, name, run, acts):
        earlier = self.runs[name]
        if self.running(name):
            self.violations.append(f"{name} runs twice at once")
        if role_of(name) == "init" and earlier and earlier[-1].exit_code == 0 and not self._may_restart_all():
            self.violations.append(f"{name} runs again after its success")
        for other in self._starting if not earlier else ():
            run.note(f"began-during-postStart-of-{other}")
        for purpose in ("startup", "readiness"):
            run.send("answer", 0 if purpose in acts else 200, purpose)
        if role_of(name) == "init" and acts.get("start") != "lasts":
            run.send("write")
            run.exit(int(acts.get("start") == "fails" and not earlier))
        earlier.append(run)

    async def _hook(self, name, hook, acts, writer):
        for _ in range(100):  # a hook may be quicker than the container's program
            if run := self.running(name):
                break
            await asyncio.sleep(0.1)
        else:
            _send(writer, "exit")
            return
        if hook != "preStop" or not self.is_hurried:
            run.note(hook)
        if acts == "lasts" and hook == "preStop" and self._may_last():
            run.held[:] = [writer]
            return
        if acts == "lasts" and hook == "postStart":
            self._starting.append(name)
            await asyncio.sleep(_POST_START_S)
            self._starting.remove(name)
        fails = acts == "fails" and (hook == "preStop" or len(self.runs[name]) == 1)
        run.is_disturbed |= fails
        _send(writer, "exit", int(fails))

    def _signalled(self, name, run, acts):
        self._check_cause(name, run, "got a stop signal")
        if (acts == "lasts" and self._may_last()) or (run.is_hung and self._grace_s == SHORT_GRACE_S):
            run.held[:] = [run.writer]
        elif name == "main-1" and self.running(
            "debug-1"
        ):  # its end would race with the signal of the ephemeral container
            asyncio.get_running_loop().call_later(0.8, run.exit, int(acts == "fails"))
        else:
            run.exit(int(acts == "fails"))

    def _may_last(self):
        return self.is_stopping and self._grace_s in (SHORT_GRACE_S, LONG_GRACE_S)

    def _may_restart_all(self):
        has_ended = any(one.exit_code == 42 for some in self.runs.values() for one in some)
        return has_ended and "RestartAllContainers" in str(self._spec)

    def _check_cause(self, name, run, what):
        others = [(other, some[-1]) for other, some in self.runs.items() if role_of(other) in ("init", "main")]
        may_be_over = any(
            one.is_disturbed and (role_of(other) == "main" or one.exit_code != 0) for other, one in others
        )
        follows_pod = may_be_over and role_of(name) in ("sidecar", "debug")
        if not (run.is_disturbed or self.may_stop or follows_pod or self._may_restart_all()):
            self.violations.append(f"{name} {what} without a cause")

    def check_status(self, old, new):
        """Check a change of a container's status."""
        runs = self.runs.get(name := new["name"], ())
        for state, number in (("state", new["restartCount"]), ("lastState", new["restartCount"] - 1)):
            ended = new.get(state, {}).get("terminated")
            is_known = ended and "waiting" not in new["state"] and (state == "state" or "running" in new["state"])
            if is_known and 0 <= number < len(runs) and runs[number].certain_code not in (None, ended["exitCode"]):
                self.violations.append(f"{name} ended with {runs[number].certain_code}, not with {ended['exitCode']}")
                runs[number].certain_code = None
        if new["restartCount"] != old["restartCount"] or new["restartCount"] >= len(runs):
            return
        if "running" in new["state"] and old["ready"] and not new["ready"]:
            self._check_cause(name, runs[new["restartCount"]], "turned unready")

    def facts(self):
        found = {"Order pod starts": " ".join(sorted(self.runs, key=lambda name: self.runs[name][0].born))}
        for name, runs in self.runs.items():
            found[f"Runs {name} count"] = str(len(runs))
            found[f"Runs {name} events"] = "; ".join(
                " ".join([*one.events, "runs" if one.is_alive else "ended"]) for one in runs
            )
            found |= {key.replace(" ", f" {name} ", 1): value for key, value in runs[-1].sees.items()}
        return found
