//! `etcdr recover` with real etcd and a simulated kubelet. `tests/kube` uses real hosts.

mod busy;
mod disks;
mod host;
mod lineages;
mod moves;
mod other_platforms;
mod overtaken;
mod preflight;
mod salvage;
mod second_day;
mod several_hosts;
mod single_host;
mod sweep;
