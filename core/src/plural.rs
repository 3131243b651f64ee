//! Counts in messages for people.

use std::fmt::Display;

/// The count and its noun, such as `1 shard` or `2 shards`. The noun's plural must be regular.
pub fn counted(count: impl Display, noun: &str) -> String {
    let count = count.to_string();
    let ending = match count.as_str() {
        "1" => "",
        _ if noun.ends_with("ch") => "es",
        _ => "s",
    };
    format!("{count} {noun}{ending}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_count_of_one_has_the_singular() {
        let shards = [0, 1, 11].map(|count| counted(count, "shard"));
        assert_eq!(shards, ["0 shards", "1 shard", "11 shards"]);
        assert_eq!(counted(2, "batch"), "2 batches");
    }
}
