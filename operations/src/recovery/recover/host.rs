//! This host's member: its settings, its databases, its journal, and the control of its service.

pub(super) mod api_server;
pub(super) mod etcd_log;
pub(super) mod host_control;
pub(super) mod journal;
pub(super) mod local;
pub(super) mod member;
pub(super) mod service;
pub(super) mod status;
mod unit_control;
