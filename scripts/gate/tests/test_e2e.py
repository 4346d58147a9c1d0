"""Each program in ctl/tests/e2e has one name, by which it is listed, selected and weighed."""

import ast
import os
import unittest

import listing
import weights
from changes import tests_of, with_imports
from choice import choose
from e2e import E2E, INDIVISIBLE, LIST_OPTIONS, ROOT, is_program, scenes_of
from parts import FULL, JOBS

FOLDERS = [path for path in (ROOT / E2E).glob("[a-z]*/") if path.is_dir() and path.name != "rig"]
FILES = [path for folder in FOLDERS for path in folder.iterdir() if path.is_file()]
PROGRAMS = {str(path.relative_to(ROOT / E2E)) for path in FILES if os.access(path, os.X_OK) and not path.suffix}


def commands(*words):
    return sorted(" ".join(job.command).removeprefix(E2E) for job in choose(words) if is_program(job))


class Layout(unittest.TestCase):
    def test_each_program_has_a_job_with_its_name(self):
        self.assertEqual({job.part for job in JOBS if job.command and job.command[0].startswith(E2E)}, PROGRAMS)
        self.assertEqual(len({job.name for job in JOBS}), len(JOBS))

    def test_each_program_is_in_a_folder_that_links_to_the_rig(self):
        self.assertEqual([path.name for path in (ROOT / E2E).glob("[a-z]*") if path.is_file()], [])
        for folder in FOLDERS:
            self.assertEqual((folder / "rig").resolve(), ROOT / E2E / "rig")

    def test_a_program_has_scenes_unless_it_is_known_to_have_none(self):
        self.assertEqual({program for program in PROGRAMS if not scenes_of(program)}, INDIVISIBLE | LIST_OPTIONS.keys())

    def test_each_weight_belongs_to_a_job(self):
        prefixes = tuple(f"{job.name}:" for job in JOBS if job.expand)
        self.assertEqual({name for name in weights.read() if not name.startswith(prefixes)} - {job.name for job in JOBS}, set())


class Names(unittest.TestCase):
    def test_a_name_selects_a_program_a_variant_or_scenes(self):
        for word, wanted in (
            ("data/reboots", ["data/reboots"]),
            ("data/reboots:plain", ["data/reboots plain"]),
            ("data/mirrors", ["data/mirrors writer_killed"]),
            ("data/mirrors:moved", ["data/mirrors moved"]),
            ("data/total-loss:git-s3", ["data/total-loss git s3"]),
            ("projects/ship:deploy:migration", ["projects/ship --nodes 1 migration"]),
            ("compose/parity:stop-order", ["compose/parity --nodes 1 --own-machine stop-order"]),
            ("compose/parity:three-nodes:folder-", ["compose/parity --nodes 3 folder-"]),
            ("network/", [f"network/{name}" for name in ("device-port", "edge", "network", "protection", "transfers", "visitors")]),
        ):
            self.assertEqual(commands(word), wanted, word)

    def test_a_wrong_name_is_refused_with_the_way_out(self):
        for word, hint in (
            ("data/reboots:nothing", "--list data/reboots"),
            ("data/reboots:", "--list data/reboots"),
            ("data/mirrors:--stay", "--list data/mirrors"),
            ("data/total-loss:git", "no scenes that run alone"),
            ("data/reboot", "did you mean `data/reboots`"),
            ("habits", "`compose/habits`"),
            ("bench/", "bench/speed"),
        ):
            self.assertRaisesRegex(LookupError, hint, choose, [word])

    def test_each_listed_name_can_be_run(self):
        lines = [*listing.lines([]), *listing.lines(sorted(PROGRAMS))]
        names = {line.split()[0] for line in lines} - {"#"}
        self.assertIn("data/reboots:a_plain_reboot_loses_no_row", names)
        self.assertLessEqual(names, {job.name for job in choose(sorted(names))})


class Changes(unittest.TestCase):
    def test_a_program_selects_its_jobs(self):
        for job in filter(is_program, FULL):
            self.assertIn(job.name, tests_of(job.command[0]))

    def test_a_module_selects_each_job_whose_program_imports_it(self):
        """Resolves the imports as Python does: in the program's folder, and through its link to the rig."""
        for job in filter(is_program, FULL):
            files = [ROOT / job.command[0]]
            for file in files:
                for node in ast.walk(ast.parse(file.read_text())):
                    if isinstance(node, ast.Import | ast.ImportFrom):
                        module = getattr(node, "module", "")
                        for name in [module, *(f"{module}.{each.name}" for each in node.names)]:
                            path = (files[0].parent / f"{name.lstrip('.').replace('.', '/')}.py").resolve()
                            files += [path] if path.exists() and path not in files else []
            self.assertGreater(len(files), 1, job.name)
            self.assertLessEqual({str(file.relative_to(ROOT)) for file in files}, with_imports(job.command[0]), job.name)
