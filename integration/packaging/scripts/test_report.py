"""scripts/test-report counts what each harness prints, and hides no failure."""

import os
import shlex
import subprocess
import tempfile
import unittest
from pathlib import Path

TOP = Path(__file__).resolve().parents[3]


def part(name, output, then="true"):
    return shlex.join(["scripts/test-report", "part", name, "sh", "-c", f"echo {shlex.quote(output)}; {then}"])


def report(*commands):
    with tempfile.TemporaryDirectory() as directory:
        command = ["scripts/test-report", "all", directory, "sh", "-c", ";".join(commands)]
        done = subprocess.run(command, cwd=TOP, env={"PATH": os.environ["PATH"]}, capture_output=True, text=True)
    return done.returncode, done.stdout.splitlines()


class Report(unittest.TestCase):
    def test_the_counts_of_all_harnesses_add_up(self):
        status, lines = report(
            part("a", "     Summary [  1.5s] 100 tests run: 100 passed (2 slow), 7 skipped"),
            part("b", "test result: ok. 20 passed; 0 failed; 9 ignored\ntest result: ok. 30 passed; 0 failed; 0"),
            part("c", "Ran 5 tests in 1.0s\n\nOK (skipped=1)"),
            part("d", "no counts"),
        )
        self.assertEqual((status, lines[-1]), (0, "155 passed, 0 failed, 1 skipped"))

    def test_a_failed_part_fails_the_run_although_later_ones_pass(self):
        status, lines = report(
            part("a", "     Summary [  1.5s] 10 tests run: 7 passed, 2 failed, 1 timed out, 0 skipped", "exit 100"),
            part("b", "Ran 5 tests in 1.0s\n\nFAILED (failures=1, errors=1)", "false"),
            part("c", "test result: ok. 1 passed; 0 failed; 0 ignored", "kill -9 $$"),
            part("d", ""),
        )
        self.assertEqual((status, lines[-1]), (1, "12 passed, 6 failed, 0 skipped"))

    def test_a_failure_outside_of_the_parts_is_counted(self):
        status, lines = report("false")
        self.assertEqual((status, lines[-1]), (1, "0 passed, 1 failed, 0 skipped"))

    def test_a_test_that_could_not_run_has_not_passed(self):
        skip = '. integration/skip.sh; not_tested x "needs root"; not_tested x "needs root"; not_tested y "needs root"'
        status, lines = report(part("a", "test result: ok. 3 passed; 0 failed; 0 ignored", skip))
        self.assertEqual((status, lines[-2].strip(), lines[-1]), (0, "2 needs root", "1 passed, 0 failed, 2 skipped"))

    def test_an_early_failure_is_repeated_at_the_end(self):
        _, lines = report(part("a", "FAIL: test_x\nthe cause", "seq 500; false"), part("b", "", "seq 500"))
        self.assertIn("Failed: a\nFAIL: test_x\nthe cause", "\n".join(lines[-40:]))
