"""A gate that passes by mistake would hide every other test."""

import os
import re
import tempfile
import unittest
from contextlib import redirect_stderr, redirect_stdout
from io import StringIO
from pathlib import Path
from unittest import mock

import choice
import main
from job import Job, Verdict
from parts import DEBUG, JOBS, STATIC, with_programs
from runner import Runner
from schedule import niceness, to_start
from weights import Weight


def sh(name, script, **more):
    return Job(name, ["sh", "-c", script], **more)


class Schedule(unittest.TestCase):
    def started(self, ready, running=""):
        weights = {"a": Weight(90, 1.5), "b": Weight(60, 1), "c": Weight(30, 0.5), "huge": Weight(5, 3)}
        jobs = {name: Job(name) for name in weights} | {name: Job(name, patient=True, lock="cargo") for name in ("x", "y")}
        jobs |= {"unit": Job("unit", cheap=True), "lint": Job("lint", cheap=True, patient=True, lock="cargo")}
        ready, running = ([jobs[name] for name in names.split()] for names in (ready, running))
        return " ".join(job.name for job in to_start(ready, running, [*ready, Job("later", after=["y"])], weights, 2))

    def test_tests_start_longest_first_while_they_fit(self):
        self.assertEqual(self.started("c a"), "a c")
        self.assertEqual(self.started("c a", running="b"), "")
        self.assertEqual(self.started("huge"), "huge")

    def test_builds_start_at_once_but_share_no_lock(self):
        self.assertEqual(self.started("b x y", running="a"), "x")
        self.assertEqual(self.started("y c", running="x"), "c")

    def test_only_an_awaited_build_takes_a_core_from_the_tests(self):
        self.assertEqual(self.started("b c x"), "x b c")
        self.assertEqual(self.started("b c y"), "y b")

    def test_a_test_that_fits_beside_no_build_lets_others_pass(self):
        self.assertEqual(self.started("a c", running="y"), "c")

    def test_only_builds_start_beside_the_cheap_checks_and_they_give_way(self):
        self.assertEqual(self.started("c y unit"), "y unit")
        self.assertEqual(self.started("c y lint"), "lint")
        self.assertEqual(self.started("c", running="lint"), "")
        later = [Job("later", after=["build"])]
        self.assertLess(niceness(Job("lint", patient=True, cheap=True), later), niceness(Job("build", patient=True), later))

    def test_a_cheap_check_waits_for_nothing_long(self):
        cheap = {job.name: job for job in with_programs(JOBS, "static") if job.cheap}
        for job in cheap.values():
            self.assertLessEqual(set(job.after), cheap.keys(), job.name)

    def test_a_job_stands_below_those_that_it_needs(self):
        for place, job in enumerate(JOBS):
            self.assertLessEqual(set(job.after), {earlier.name for earlier in JOBS[:place] if not earlier.expand}, job.name)


class Choice(unittest.TestCase):
    def names(self, *words):
        jobs = [Job("a", expand=lambda _: [Job("a:one"), Job("a:two")]), Job("b:x"), Job("b:y")]
        with mock.patch.object(choice, "JOBS", jobs):
            return [each.name for job in choice.choose(words) for each in (job.expand(job) if job.expand else [job])]

    def test_words_name_parts_and_tests(self):
        self.assertEqual(self.names("a:on", "b"), ["b:x", "b:y", "a:one"])
        self.assertEqual(self.names("a:on", "a", "b:y"), ["a:one", "a:two", "b:y"])

    def test_a_test_that_one_word_leaves_out_can_be_named_by_another(self):
        self.assertEqual(self.names("a:!on"), ["a:two"])
        self.assertEqual(self.names("a:!on,tw"), [])
        self.assertEqual(self.names("a:!on,tw", "a:one"), ["a:one"])

    def test_each_word_must_name_something(self):
        for wrong in ("c", "b:z", "a:three", "a:!one,three"):
            self.assertRaises(LookupError, self.names, "a:one", "b:x", wrong)


class Verdicts(unittest.TestCase):
    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def verdicts(self, *jobs):
        runner = Runner(self.folder, {}, 2, lambda job: "no root" if job.needs else "", lambda *_: None)
        runner.run(jobs)
        return {name: (outcome.verdict, outcome.reason) for name, (_, outcome) in runner.ended.items()}

    def test_only_a_job_that_ran_whole_has_passed(self):
        def nothing(_):
            raise LookupError("no such test")

        got = self.verdicts(
            sh("good", "true"),
            sh("later", "true", after=["good"]),
            sh("bad", "exit 3"),
            sh("killed", "kill -9 $$"),
            sh("half", 'echo "no grpcurl" >>"$DISCO_NOT_RUN"'),
            sh("rooted", "true", needs=["root"]),
            sh("blocked", "true", after=["bad"]),
            Job("unknown", expand=nothing),
        )
        wanted = {
            "good": (Verdict.PASSED, ""),
            "later": (Verdict.PASSED, ""),
            "bad": (Verdict.FAILED, ""),
            "killed": (Verdict.FAILED, ""),
            "half": (Verdict.NOT_RUN, "no grpcurl"),
            "rooted": (Verdict.NOT_RUN, "no root"),
            "blocked": (Verdict.NOT_RUN, "it needs `bad`"),
            "unknown": (Verdict.FAILED, "no such test"),
        }
        self.assertEqual(got, wanted)

    def test_a_job_leaves_no_process_and_no_file(self):
        self.verdicts(sh("daemon", f'setsid sleep 1000 & echo "/proc/$! $TMPDIR" >{self.folder}/left'))
        self.assertEqual([os.path.exists(path) for path in (self.folder / "left").read_text().split()], [False, False])

    def test_a_failed_cheap_check_ends_the_long_jobs_but_not_the_other_checks(self):
        got = self.verdicts(
            sh("release", "sleep 1000", patient=True),
            sh("compile", "sleep 1000", patient=True, cheap=True, implied=True),
            sh("scene", "true", after=["compile"]),
            sh("fmt", "false", cheap=True, lock="in turn"),
            sh("build", "true", cheap=True, implied=True, lock="in turn"),
            sh("rules", "false", cheap=True, after=["build"]),
        )
        cancelled = dict.fromkeys(["release", "compile", "scene"], (Verdict.NOT_RUN, "a cheap check has not passed"))
        failed = (Verdict.FAILED, "")
        self.assertEqual(got, cancelled | {"fmt": failed, "build": (Verdict.PASSED, ""), "rules": failed})

    def command(self, jobs, *words, ci=""):
        """The exit code and the output of scripts/test with this table."""
        table = {"JOBS": jobs, "TIERS": {"all": [job.name for job in jobs]}}
        with (
            mock.patch.multiple(main, TARGET=self.folder, **table),
            mock.patch.multiple(choice, **table),
            mock.patch.dict(os.environ, CI=ci, DISCO_WEIGH=""),
            redirect_stdout(StringIO()) as said,
            redirect_stderr(said),
        ):
            return main.main(words), said.getvalue()

    def ran(self, jobs, *words):
        status, said = self.command(jobs, *words)
        return status, sorted(re.findall(r"\d s  (\S+)$", said, re.MULTILINE))

    def test_what_did_not_run_fails_in_ci_and_if_it_was_named(self):
        jobs = [sh("half", 'echo why >>"$DISCO_NOT_RUN"')]
        for ci, word, wanted in (("", "all", 0), ("true", "all", 1), ("", "half", 1)):
            status, said = self.command(jobs, word, ci=ci)
            self.assertEqual(status, wanted)
            self.assertIn("not run: half: why\n0 passed, 0 failed, 1 skipped", said)

    def test_a_failure_is_repeated_until_it_has_passed(self):
        tests = [sh("node:join", f"test -e {self.folder}/mended"), sh("node:join_twice", "exit 0")]
        jobs = [sh("build", "true"), Job("node", after=["build"], expand=lambda _: tests), sh("other", "true")]
        self.assertEqual(self.ran(jobs, "all"), (1, ["build", "node:join", "node:join_twice", "other"]))
        self.assertEqual(self.ran(jobs, "other"), (0, ["other"]))
        self.assertEqual(self.ran(jobs, "--failed"), (1, ["build", "node:join"]))
        (self.folder / "mended").touch()
        self.assertEqual(self.ran(jobs, "--failed"), (0, ["build", "node:join"]))
        self.assertEqual(self.ran(jobs, "--failed"), (2, []))

    def test_a_failure_is_repeated_with_the_same_discod(self):
        jobs = [sh("static", "true"), sh("scene", f'test "$DISCO_BIN" != "{STATIC["DISCO_BIN"]}"', env=DEBUG)]
        self.assertEqual(self.ran(jobs, "all"), (1, ["scene", "static"]))
        self.assertEqual(self.ran(jobs, "--failed"), (1, ["scene", "static"]))

    def test_a_failed_scene_is_repeated_alone(self):
        script = f'test "$0" = plain -a -e {self.folder}/mended'
        jobs = [sh("build", "true"), sh("data/reboots", script, after=["build"])]
        self.assertEqual(self.ran(jobs, "data/reboots:plain"), (1, ["build", "data/reboots:plain"]))
        (self.folder / "mended").touch()
        self.assertEqual(self.ran(jobs, "--failed"), (0, ["build", "data/reboots:plain"]))

    def test_a_failed_test_that_is_gone_is_no_success(self):
        self.ran([Job("node", expand=lambda _: [sh("node:old", "false")])], "all")
        renamed = [Job("node", expand=lambda _: [sh("node:new", "false")])]
        status, said = self.command(renamed, "--failed")
        self.assertEqual(status, 1)
        self.assertIn("no longer there: node:old", said)
        self.assertEqual(self.ran(renamed, "--failed"), (2, []))
