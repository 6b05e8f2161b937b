//! `moves`: lets guests migrate while everything breaks and judges each migration, or judges a record again.

use std::{path::PathBuf, process::ExitCode, time::Duration};

use clap::Parser;
use guest_tests::moves::{
    lab,
    plan::Moves,
    run::{Run, Verdict, judge, load},
};

/// Guests that migrate under faults, and a judgement after each migration.
#[derive(Debug, Parser)]
#[command(version)]
struct Arguments {
    /// Decides who moves, and what goes wrong when
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// How many migrations
    #[arg(long, default_value_t = 200)]
    count: usize,
    /// No more are begun after so many minutes; may be a fraction
    #[arg(long, default_value_t = 600.0)]
    minutes: f64,
    /// Where everything is recorded [default: moves-SEED.jsonl in the directory for temporary files]
    #[arg(long)]
    record: Option<PathBuf>,
    /// Judge a record of an earlier run, and run nothing
    #[arg(long, conflicts_with_all = ["seed", "count", "minutes", "record"])]
    judge: Option<PathBuf>,
}

#[tokio::main]
async fn main() -> ExitCode {
    match run(Arguments::parse()).await {
        Ok(verdict) => tell(&verdict),
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::from(2)
        }
    }
}

async fn run(arguments: Arguments) -> anyhow::Result<Verdict> {
    if let Some(path) = arguments.judge {
        return Ok(judge(&load(&path)?));
    }
    if let Some(why) = lab::missing() {
        anyhow::bail!(why);
    }
    let Arguments { seed, count, minutes, .. } = arguments;
    let lasts = Duration::try_from_secs_f64(minutes * 60.0)?;
    let record = arguments.record.unwrap_or_else(|| std::env::temp_dir().join(format!("moves-{seed}.jsonl")));
    println!("seed {seed}, {count} migrations, recorded in {}", record.display());
    let moves = Moves::new(seed).take(count).collect();
    Run { moves, lasts, record }.run(|what| println!("{what}")).await
}

fn tell(verdict: &Verdict) -> ExitCode {
    println!("{verdict}");
    for problem in &verdict.problems {
        println!("PROBLEM {problem}");
    }
    match verdict.problems.len() {
        0 => {
            println!("no problem");
            ExitCode::SUCCESS
        }
        count => {
            println!("{count} problems");
            ExitCode::FAILURE
        }
    }
}
