//! `quorate-node`: supervises the daemons of one node.

fn main() -> std::process::ExitCode {
    quorate_node::program::main()
}
