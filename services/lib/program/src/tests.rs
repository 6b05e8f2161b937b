//! The runner against small shell scripts.

use std::time::Instant;

use super::*;

fn shell(script: &str) -> Program {
    Program::new("sh", "dash").args(["-c", script])
}

#[tokio::test]
async fn every_failure_has_its_cause() {
    for (program, cause) in [
        (Program::new("/nowhere/x", "y"), "/nowhere/x is missing; install the package y"),
        (shell("echo out; echo one >&2; echo '  two' >&2; exit 3"), "sh failed: one; two"),
        (shell("exit 5"), "sh failed: exit status: 5"),
        (shell("exec sleep 60").deadline(Duration::ZERO), "sh did not finish within 0 s"),
        (shell("exec cat /dev/zero"), "sh printed more than 16 MiB"),
    ] {
        assert_eq!(program.run().await.unwrap_err().to_string(), cause);
    }
}

#[tokio::test]
async fn an_endless_program_ends_at_the_limit_of_lines() {
    let output = Program::new("yes", "coreutils").first_lines(2).output().await.unwrap();
    assert_eq!((output.stdout.as_str(), output.is_cut, output.status.success()), ("y\ny\n", true, true));
    let output = shell("printf 'a\\nb'").first_lines(2).output().await.unwrap();
    assert_eq!((output.stdout.as_str(), output.is_cut), ("a\nb", false));
}

#[test]
fn a_program_reads_its_input_and_its_daemon_does_not_delay_the_result() {
    let began = Instant::now();
    assert_eq!(shell("cat; sleep 20 &").input("text").run_blocking().unwrap(), "text");
    assert!(began.elapsed() < Duration::from_secs(20));
}

#[tokio::test]
async fn a_dropped_run_kills_its_program_and_then_releases_what_it_holds() {
    let (held, released) = oneshot::channel::<()>();
    let run = shell("exec sleep 600").deadline(NO_DEADLINE).while_running(|_| held).run();
    assert!(timeout(CHECK_INTERVAL, run).await.is_err());
    assert!(timeout(DEADLINE, released).await.is_ok());
}

#[tokio::test]
async fn a_log_gets_both_streams_and_a_target_only_its_own() {
    let script = "echo out; echo error >&2; exit 3";
    let (log, writer) = io::pipe().unwrap();
    assert_eq!(shell(script).log_to(writer).start().unwrap().finish().await.unwrap_err(), "exit status: 3");
    assert_eq!(io::read_to_string(log).unwrap(), "out\nerror\n");

    let (stdout, writer) = io::pipe().unwrap();
    assert_eq!(shell(script).stdout_to(writer).run().await.unwrap_err().to_string(), "sh failed: error");
    assert_eq!(io::read_to_string(stdout).unwrap(), "out\n");
}

#[test]
fn a_detached_program_outlives_its_run() {
    let ((input, gate), (log, writer)) = (io::pipe().unwrap(), io::pipe().unwrap());
    let mut program = shell("cat; echo done").log_to(writer).detached();
    program.command().stdin(input);
    drop(program.start().unwrap());
    drop(gate);
    assert_eq!(io::read_to_string(log).unwrap(), "done\n");
}
