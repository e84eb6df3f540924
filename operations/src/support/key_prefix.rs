//! Groups etcd keys by prefix.

use etcdr_restore_engine::kubernetes::ObjectKey;

/// Returns the prefix that a key shares with others of its kind: the resource of a Kubernetes
/// object, and at most the first two path segments of any other key. It ends with a slash, or is
/// empty.
pub(crate) fn kind_prefix(key: &[u8]) -> &[u8] {
    let length = match ObjectKey::parse(key) {
        Some(object) => {
            let namespace = object.namespace.map_or(0, |namespace| namespace.len() + 1);
            key.len().saturating_sub(namespace + object.name.len())
        }
        None => {
            let slashes = key.iter().enumerate().skip(1).filter(|(_, byte)| **byte == b'/');
            slashes.take(2).last().map_or(0, |(index, _)| index + 1)
        }
    };
    key.get(..length).unwrap_or_default()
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
            assert_eq!(kind_prefix(key.as_bytes()), expected.as_bytes(), "{key}");
        }
    }
}
