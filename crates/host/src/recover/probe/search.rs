//! Searches this machine for the member that a request refers to.

use etcdr_platform::detect::{MemberHints, MemberSearch};

use crate::recover::context::Context;
use crate::recover::request::Request;

pub(crate) fn member_search<'a>(
    request: &'a Request,
    context: &'a Context<'_>,
) -> MemberSearch<'a> {
    let hints = MemberHints {
        manifests: &request.manifests,
        unit: request.unit.as_deref(),
        data_dir: request.data_dir.as_deref(),
        is_offline: request.ignores_units,
    };
    MemberSearch::on_this_host(&context.host_name, context.settings, hints)
}
