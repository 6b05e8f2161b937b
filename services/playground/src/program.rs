//! `playground`: whole nodes on this machine. Parses, calls, prints.

use std::{
    collections::BTreeMap, io::Write as _, os::unix::process::CommandExt as _, path::PathBuf,
    process::ExitCode,
};

use crate::{
    Error, Groups, Interrupt, Interrupts, Mode, Playground, Setup,
    demo::{self, DemoError},
    report,
};
use clap::{CommandFactory as _, Parser, Subcommand};
use quorate_daemon::telemetry::chain;

/// Run a multi-node cluster on this host, with the real daemons.
///
/// Each node has its own root under the playground directory and its own address: 127.x.y.N, or 10.77.0.N in a network namespace
/// with --netns. Nodes are named hp1, hp2 and so on. Two additional networks connect them; DIR/hp1/etc/quorate/node.toml lists a
/// node's addresses on those.
#[derive(Debug, Parser)]
#[command(name = "playground", version, after_long_help = EXAMPLES)]
struct Cli {
    /// Playground directory; the demo always uses a temporary one
    #[arg(
        long,
        global = true,
        env = "QUORATE_PLAYGROUND",
        default_value = "/tmp/quorate",
        value_name = "DIR"
    )]
    dir: PathBuf,
    #[command(subcommand)]
    command: Command,
}

const EXAMPLES: &str = "\
Examples:
  playground up --nodes 3
  playground exec hp1 -- pvecm create lab
  playground exec hp1 -- bash              open a shell on hp1
  playground status
  playground kill hp3                      simulate a power failure
  playground start hp3
  playground partition hp1,hp2/hp3         requires root
  playground partition --network 1         isolate all nodes on the second network
  playground heal
  playground down";

#[derive(Debug, Subcommand)]
enum Command {
    /// Create the playground and start its nodes
    Up {
        /// Number of nodes
        #[arg(long, default_value_t = 3)]
        nodes: u8,
        /// Node names, such as uno,due,tre [default: hp1, hp2 and so on]
        #[arg(long, value_delimiter = ',')]
        names: Vec<String>,
        /// Give each node its own network namespace (requires root)
        #[arg(long)]
        netns: bool,
        /// First three octets of each network, such as 127.0.0 [default: derived from the directory]
        #[arg(long = "subnet", value_delimiter = ',')]
        subnets: Vec<String>,
        /// Run the ring with real-time priority if permitted, which keeps it stable on a busy host
        #[arg(long)]
        real_time: bool,
    },
    /// Run a command on a node
    Exec {
        /// Node name
        node: String,
        /// Command to run, after --
        #[arg(last = true, required = true)]
        command: Vec<String>,
    },
    /// Show each node's address, quorum state, config store version and daemons
    Status,
    /// Give all nodes a new random root password, which the web UI needs to add a storage, and print it
    Passwd,
    /// Kill a node, or one of its daemons, with SIGKILL
    Kill {
        /// Node name
        node: String,
        /// Daemon to kill, such as quorumd [default: all daemons and their supervisor]
        daemon: Option<String>,
    },
    /// Start a stopped or killed node
    Start {
        /// Node name
        node: String,
    },
    /// Shut down a node gracefully
    Stop {
        /// Node name
        node: String,
    },
    /// Partition the network into groups of nodes, such as hp1,hp2/hp3
    Partition {
        /// Groups separated by '/', nodes by ','; with --network, omit it to isolate every node
        #[arg(required_unless_present = "network")]
        groups: Option<Groups>,
        /// Partition only this network, numbered from 0
        #[arg(long, value_name = "NUMBER")]
        network: Option<u8>,
    },
    /// Remove the network partition
    Heal,
    /// Stop all nodes and delete their data
    Down,
    /// Run a self-checking demo in a temporary directory, from the first join to an HA failover
    Demo {
        /// Leave the cluster running with its guests, and print a login link for the web UI
        #[arg(long)]
        keep: bool,
    },
    /// Print a shell completion script
    Completion {
        /// Shell to generate the script for
        shell: clap_complete::Shell,
    },
    /// Print the man page
    Man,
}

/// Entry point of the `playground` program.
pub fn main() -> ExitCode {
    let cli = Cli::parse();
    // Two workers: the demo writes files while it watches.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let runtime = runtime.expect("the operating system gives a process its threads");
    match runtime.block_on(run(cli)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // The terminal may be gone by now.
            let _ = writeln!(std::io::stderr(), "playground: {}", chain(error.as_ref()));
            interrupted(error.as_ref()).map_or(ExitCode::FAILURE, |signal| ExitCode::from(signal.exit_code()))
        }
    }
}

/// The signal that ended it, if one did.
fn interrupted(error: &(dyn std::error::Error + 'static)) -> Option<Interrupt> {
    let error = match error.downcast_ref::<DemoError>() {
        Some(DemoError::Playground(error)) => Some(error),
        Some(DemoError::Broken { .. }) => None,
        None => error.downcast_ref::<Error>(),
    };
    match error? {
        Error::Interrupted(signal) => Some(*signal),
        Error::Left { error, .. } => interrupted(error.as_ref()),
        _ => None,
    }
}

async fn run(cli: Cli) -> Result<(), Box<dyn std::error::Error>> {
    let open = || Playground::open(&cli.dir);
    match cli.command {
        Command::Up { nodes, names, netns, subnets, real_time } => {
            let mode = if netns { Mode::Netns } else { Mode::Loopback };
            // The nodes inherit what is set here; a playground's own environment is for tests.
            let setup = Setup { nodes, names, mode, subnets, environment: BTreeMap::new(), real_time };
            let mut interrupts = Interrupts::receive()?;
            let playground = Playground::up_unless(&cli.dir, &setup, interrupts.next()).await?;
            tokio::select! {
                biased;
                signal = interrupts.next() => {
                    playground.down().await?;
                    return Err(Error::Interrupted(signal).into());
                }
                () = report::print(&playground) => {}
            }
        }
        Command::Exec { node, command } => return Err(exec(open()?.node(&node)?, &command).into()),
        Command::Status => report::print(&open()?).await,
        Command::Passwd => writeln!(std::io::stdout(), "{}", crate::password::renew(&open()?)?)?,
        Command::Kill { node, daemon } => open()?.node(&node)?.kill(daemon.as_deref()).await?,
        Command::Start { node } => open()?.node(&node)?.start().await?,
        Command::Stop { node } => open()?.node(&node)?.stop().await?,
        Command::Partition { groups: Some(groups), network: None } => open()?.partition(&groups)?,
        Command::Partition { groups: Some(groups), network: Some(network) } => {
            open()?.partition_network(network, &groups)?;
        }
        Command::Partition { groups: None, network } => open()?.cut(network.unwrap_or_default())?,
        Command::Heal => open()?.heal()?,
        Command::Down => open()?.down().await?,
        Command::Demo { keep } => demo::run(keep).await?,
        Command::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "playground", &mut script);
            std::io::stdout().write_all(&script)?;
        }
        Command::Man => clap_mangen::Man::new(Cli::command()).render(&mut std::io::stdout())?,
    }
    Ok(())
}

/// Becomes the command, and returns only if that fails.
fn exec(node: &crate::Node, command: &[String]) -> Error {
    let (program, arguments) = command.split_first().expect("clap wants at least one word");
    let source = node.command(program).args(arguments).exec();
    Error::Program { program: program.clone(), hint: "it is not in PATH or not executable", source }
}
