"""No test may fall between the tiers, the subjects and the manifests."""

import os
import re
import subprocess
import tomllib
import unittest

from changes import ALWAYS, OTHER_FILES, SUBJECTS, tests_of
from choice import choose, with_earlier
from e2e import ROOT
from tiers import GATE, SHARDS


def names(*words):
    return {job.name for job in with_earlier(choose(words), lambda _: True)}


class Tiers(unittest.TestCase):
    def test_each_tier_has_the_one_before(self):
        self.assertLess(names("basic"), names("gate"))
        # `sim:histories` has these seeds.
        self.assertEqual(names("gate") - names("full"), {"seeds"})

    def test_the_jobs_of_the_workflow_together_run_full_and_extra(self):
        shards = re.search(r"shard: \[(.*)\]", (ROOT / ".github/workflows/full.yml").read_text())[1].split(", ")
        self.assertEqual(shards, list(SHARDS))
        self.assertEqual(names(*(f"shard-{name}" for name in shards)), names("full", "extra"))

    def test_the_gate_names_only_rust_tests_that_exist(self):
        """The scheduler would notice a renamed test only after the builds."""
        for program, texts in (word.split(":", 1) for word in GATE if "::" in word):
            folder = next(ROOT.glob(f"*/tests/{program}/main.rs")).parent
            source = "".join(file.read_text() for file in folder.rglob("*.rs"))
            for *modules, test in (text.split("::") for text in texts.removeprefix("!").split(",")):
                for item in [*(f"mod {module};" for module in modules), f"fn {test}"]:
                    self.assertTrue(item in source, f"`{program}` has no `{item}`")

    def test_a_release_waits_for_every_other_workflow(self):
        workflows = ROOT / ".github/workflows"
        release = (workflows / "release.yml").read_text()
        called = dict(re.findall(r"^  (\w+):\n    uses: \./\.github/workflows/(.+)", release, re.MULTILINE))
        needed = re.search(r"publish:\n    needs: \[(.*)\]", release)[1].split(", ")
        others = {file.name for file in workflows.glob("*.yml")} - {"release.yml"}
        self.assertEqual({called[job] for job in needed if job in called}, others)

    def test_the_gate_optimizes_only_discod(self):
        self.assertEqual(names("gate") & {"static:discod", "release:build", "compile:sim"}, {"static:discod"})

    def test_full_has_each_program_that_cargo_leaves_out(self):
        members = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["members"]
        programs = [test for member in members for test in tomllib.loads((ROOT / member / "Cargo.toml").read_text()).get("test", [])]
        left_out = {f"compile:{test['name']}" for test in programs if test.get("test") is False}
        self.assertEqual(left_out | {"compile:sim"}, {name for name in names("full") if name.startswith("compile:")})


class Build(unittest.TestCase):
    def test_tests_add_no_feature_to_a_library_so_that_they_share_the_build_of_up(self):
        def crates(edges):
            command = ["cargo", "tree", "--locked", "--workspace", "--prefix=none", "--format={p} {f}", f"--edges={edges}"]
            return {line.removesuffix(" (*)") for line in subprocess.check_output(command, cwd=ROOT, text=True).splitlines()}

        self.assertEqual(crates("normal,build") - crates("normal,build,dev"), set())


class Changes(unittest.TestCase):
    def test_a_file_gets_the_tests_of_its_subject(self):
        for file, wanted, unwanted in (
            ("agent/core/src/logic/state/volumes/mirrors/mod.rs", "data/mirrors restic sim", "network/visitors machines"),
            ("agent/net/src/ingress/mod.rs", "network/visitors network/edge", "sim restic"),
            ("ctl/compose/src/lib.rs", "compose/parity", "data/mirrors"),
            ("agent/spec/src/fields.rs", "projects/ship", "data/mirrors"),
            ("sigv4-ec2/src/lib.rs", "cloud machines", "projects/ship"),
            ("agent/model/src/command.rs", "gate sim", "full"),
            ("agent/tests/root/main.rs", "root", "node"),
            ("ctl/tests/e2e/rig/witness.py", "faults/trouble", "projects/ship"),
            ("ctl/tests/e2e/rig/box.py", "docker/beside", ""),
            ("ctl/tests/e2e/compose/habits", "compose/habits", "data/files"),
            ("ctl/tests/e2e/data/mirror_rounds.py", "data/mirrors", "data/reboots"),
            ("ctl/tests/e2e/manual/example_guides.py", "manual/examples:guides", "manual/two-commands"),
            ("Cargo.lock", "full", ""),
        ):
            self.assertEqual(set(tests_of(file)) & {*wanted.split(), *unwanted.split()}, set(wanted.split()), file)

    def test_the_subjects_together_have_all_of_full(self):
        words = " ".join([*ALWAYS, *OTHER_FILES.values(), *(subject.tests for subject in SUBJECTS.values())]).split()
        self.assertEqual(names("full") - names(*{*words, *tests_of("agent/core/src/lib.rs")} - {"full", "gate"}), set())

    def test_the_subjects_name_modules_that_exist(self):
        words = " ".join([*OTHER_FILES.values(), *(subject.tests for subject in SUBJECTS.values())])
        for program, module in re.findall(r"(\w+):(\w+)::", words):
            self.assertIn(f"mod {module};", next(ROOT.glob(f"*/tests/{program}/main.rs")).read_text())


class Index(unittest.TestCase):
    def test_the_readme_of_the_scripts_names_each_of_them(self):
        listed = set(re.findall(r"^\| `([^`]+?)/?` \|", (ROOT / "scripts/README.md").read_text(), re.MULTILINE))
        scripts = ROOT / "scripts"
        folders = {"measuring", "releasing"}
        paths = [path for folder in (".", *folders) for path in (scripts / folder).glob("[a-z]*[!~]")]
        present = {str(path.relative_to(scripts)) for path in paths if os.access(path, os.X_OK) or path.suffix == ".sh"}
        self.assertEqual(listed, present - folders)
