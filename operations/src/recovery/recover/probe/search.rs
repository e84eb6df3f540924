//! Searches this machine for the member that a request refers to.

use crate::platform::detect::{MemberHints, MemberSearch, detect};
use crate::platform::saved::HostView;
use crate::recovery::recover::context::Context;
use crate::recovery::recover::request::RecoveryRequest;

pub(crate) fn member_search<'a>(
    request: &'a RecoveryRequest,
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

/// Returns `true` if this machine is known to have no member's settings.
pub(super) fn is_blank(request: &RecoveryRequest, context: &Context<'_>) -> bool {
    let found = detect(member_search(request, context), HostView::OnDisk);
    found.is_ok_and(|found| found.member.is_none_or(|member| !member.profile.is_configured))
}
