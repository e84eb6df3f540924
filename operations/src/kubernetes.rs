//! The configuration of a Kubernetes control plane: kubeadm hosts and encryption at rest.

pub(crate) mod at_rest;
pub mod kubeadm;
