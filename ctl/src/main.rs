//! The command line of a Dray cluster.

fn main() -> std::process::ExitCode {
    clusterctl::run()
}
