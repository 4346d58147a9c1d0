"""The driver of the scenes lets no command pass by accident."""

import sys
import unittest

from e2e import E2E, ROOT

sys.path.append(str(ROOT / E2E))

from rig.driver import Driver, ends_with, refusal_of
from rig.scene import becomes, outcome
from rig.world import Crashed, Failed, Result, TimedOut

PANIC = "echo \"thread 'main' (7) panicked at src/main.rs:1:1:\""


class Shell(Driver):
    def launcher(self):
        return ["sh", "-c"]


class Commands(unittest.TestCase):
    def setUp(self):
        self.shell = Shell(ROOT)

    def test_a_result_has_the_code_and_both_outputs(self):
        self.assertEqual(self.shell.result_of("cat; echo $WORD >&2; exit 3", stdin=b"out", WORD="err"), Result(3, "out", "err\n"))

    def test_an_exit_code_is_a_refusal(self):
        self.assertEqual(self.shell.refused("echo no >&2; exit 1"), "no")
        self.assertRaises(Failed, self.shell.disco, "exit 1")

    def test_a_success_or_a_signal_is_no_refusal(self):
        self.assertRaisesRegex(Failed, "has succeeded", self.shell.refused, "echo no")
        self.assertRaisesRegex(Failed, "signal 9", self.shell.refused, "echo no; kill -9 $$")

    def test_the_right_words_with_another_exit_code_fail(self):
        self.assertEqual(ends_with(2, lambda: self.shell.disco("echo no; exit 2")), "no")
        for end in ("exit 0", "exit 1", "kill -9 $$"):
            self.assertRaises(Failed, ends_with, 2, lambda end=end: self.shell.disco(f"echo no; {end}"))

    def test_a_timeout_is_no_refusal(self):
        self.shell.command_seconds = 0.05
        self.assertRaises(TimedOut, self.shell.refused, "echo no; exec sleep 60")
        self.assertRaises(TimedOut, refusal_of, lambda: self.shell.disco("echo no; exec sleep 60"))

    def test_a_panic_is_no_refusal(self):
        for script in (f"{PANIC} >&2; exit 101", f"{PANIC}; exit 1", f"{PANIC} >&2"):
            self.assertRaises(Crashed, self.shell.refused, script)

    def test_no_wait_hides_a_panic(self):
        def panics():
            return self.shell.disco(f"{PANIC} >&2; exit 101")

        self.assertRaises(Crashed, outcome, panics)
        self.assertRaises(Crashed, becomes, "an answer", panics)
