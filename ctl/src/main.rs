//! The command line of a Dray cluster.

fn main() -> std::process::ExitCode {
    dray_model::time_zone::prefer_system_database();
    clusterctl::run()
}
