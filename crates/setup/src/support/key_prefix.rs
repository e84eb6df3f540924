//! Groups etcd keys by prefix.

use etcdr_restore_engine::kubernetes::ObjectKey;

/// Returns the prefix that `key` shares with other keys of the same kind.
///
/// For a Kubernetes object, the prefix ends with the resource name. For any other key, it consists
/// of at most the first two path segments. The prefix ends with a slash or is empty.
pub fn resource_kind_prefix(key: &[u8]) -> &[u8] {
    let prefix_len = match ObjectKey::parse(key) {
        Some(object) => {
            let namespace_len = object.namespace.map_or(0, |namespace| namespace.len() + 1);
            key.len().saturating_sub(namespace_len + object.name.len())
        }
        None => {
            let slashes = key.iter().enumerate().skip(1).filter(|(_, byte)| **byte == b'/');
            slashes.take(2).last().map_or(0, |(index, _)| index + 1)
        }
    };
    key.get(..prefix_len).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_grouped_by_kind() {
        let cases = [
            ("/registry/secrets/shop/db", "/registry/secrets/"),
            ("/registry/minions/cp1", "/registry/minions/"),
            ("/registry/services/specs/shop/web", "/registry/services/specs/"),
            ("/registry/example.com/widgets/shop/a", "/registry/example.com/widgets/"),
            ("/service/patroni/members/a", "/service/patroni/"),
            ("locks/a", "locks/"),
            ("/a", ""),
            ("", ""),
        ];
        for (key, expected) in cases {
            assert_eq!(resource_kind_prefix(key.as_bytes()), expected.as_bytes(), "{key}");
        }
    }
}
