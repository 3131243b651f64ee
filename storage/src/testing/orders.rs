//! Generates a shop's orders: items that compress as an application's do, for tests and benchmarks.
//!
//! Attribute names and a few enumerations repeat in every order. Identifiers, times and amounts are random.
//! Text consists of made-up words whose frequencies follow Zipf's law, as in a language. Words and products are
//! computed from their numbers, so there is no small pool that a compressor's dictionary could learn.

use forebay_core::item::{Item, Number, Value};
use forebay_core::random;

/// The mean size of an order by DynamoDB's rule. A key brings it to about 850 bytes.
pub const ORDER_BYTES: usize = 825;

const HEX: &[u8] = b"0123456789abcdef";
const CAPITALS: &[u8] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZ";
const BASE62: &[u8] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
/// Letters repeat roughly by their frequency in English.
const VOWELS: &[u8] = b"aaaeeeeeiiiooouy";
const CONSONANTS: &[u8] = b"bccddfghhklllmmnnnnprrrrsssstttttvw";

/// The order of `seed`. It has no key, which the caller adds under a name such as `id`, `pk` or `sk`.
/// The string `customerId` is random, and suits as the key of an index.
#[must_use]
pub fn order(seed: u64) -> Item {
    let mut draw = Draw::new(seed);
    let (first, last) = (draw.name(Vocabulary::FirstNames), draw.name(Vocabulary::LastNames));
    let host = draw.pick(&["gmail.com", "gmail.com", "outlook.com", "yahoo.com", "icloud.com"]);
    let email = format!("{first}.{last}{}@{host}", draw.below(100)).to_lowercase();
    let (country, currency) =
        draw.pick(&[("US", "USD"), ("US", "USD"), ("DE", "EUR"), ("GB", "GBP")]);
    let (house, street) = (1 + draw.zipf(12), draw.name(Vocabulary::Places));
    let kind = draw.pick(&["Street", "Avenue", "Road", "Lane", "Drive"]);
    let address = Item::new()
        .with("name", format!("{first} {last}"))
        .with("street", format!("{house} {street} {kind}"))
        .with("city", draw.name(Vocabulary::Places))
        .with("postalCode", format!("{:05}", draw.below(100_000)))
        .with("country", country)
        .with("phone", format!("+{}", 10_000_000_000 + draw.below(40_000_000_000)));
    let (lines, cents): (Vec<_>, Vec<_>) = (0..1 + draw.below(6)).map(|_| draw.line()).unzip();
    let (subtotal, shipping) = (cents.iter().sum::<u64>(), draw.pick(&[0, 0, 499, 999]));
    let day =
        format!("202{}-{:02}-{:02}", 4 + draw.below(3), 1 + draw.below(12), 1 + draw.below(28));
    let note_words = draw.below(41);
    Item::new()
        .with("customerId", draw.uuid())
        .with("email", email)
        .with("status", draw.pick(&["DELIVERED", "DELIVERED", "SHIPPED", "PAID", "CANCELLED"]))
        .with("createdAt", format!("{day}T{}Z", draw.time_of_day(0)))
        .with("updatedAt", format!("{day}T{}Z", draw.time_of_day(12)))
        .with("shippingAddress", Value::M(address.0))
        .with("lines", Value::L(lines))
        .with("currency", currency)
        .with("shipping", money(shipping))
        .with("tax", money(subtotal / 12))
        .with("total", money(subtotal + subtotal / 12 + shipping))
        .with("paymentId", format!("pi_{}", draw.token(BASE62, 24)))
        .with("trackingNumber", format!("1Z{}", draw.token(CAPITALS, 16)))
        .with("isGift", Value::Bool(draw.below(10) == 0))
        .with("note", draw.text(note_words))
        .with("version", 1 + draw.below(6) as i64)
}

fn money(cents: u64) -> Number {
    Number::from_parts(false, cents.into(), -2).expect("an amount has few digits")
}

#[derive(Clone, Copy)]
enum Vocabulary {
    Words,
    FirstNames,
    LastNames,
    Places,
}

/// A stream of random choices.
struct Draw(u64);

impl Draw {
    fn new(mut seed: u64) -> Draw {
        Draw(random::next(&mut seed))
    }

    fn below(&mut self, end: u64) -> u64 {
        random::next(&mut self.0) % end
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize]
    }

    /// A rank below `2^bits`. Each doubling of the rank is equally likely, which approximates Zipf's law.
    fn zipf(&mut self, bits: u64) -> u64 {
        let first = 1 << self.below(bits);
        first + self.below(first) - 1
    }

    fn token(&mut self, alphabet: &[u8], length: usize) -> String {
        (0..length).map(|_| char::from(self.pick(alphabet))).collect()
    }

    fn uuid(&mut self) -> String {
        [8, 4, 4, 4, 12].map(|digits| self.token(HEX, digits)).join("-")
    }

    /// A time in the twelve hours from `hour` on.
    fn time_of_day(&mut self, hour: u64) -> String {
        let [hours, minutes, seconds, millis] = [12, 60, 60, 1000].map(|end| self.below(end));
        format!("{:02}:{minutes:02}:{seconds:02}.{millis:03}", hour + hours)
    }

    /// One of a vocabulary's 260,000 words. Frequent words are short.
    fn word(&mut self, vocabulary: Vocabulary) -> String {
        let rank = self.zipf(18);
        let mut letters = Draw::new(rank << 2 | vocabulary as u64);
        let shortest = if matches!(vocabulary, Vocabulary::Words) { 2 } else { 4 };
        let length = shortest + u64::from((rank + 1).ilog2()) / 4 + letters.below(4);
        let start = letters.below(2);
        let alphabets = (start..start + length).map(|at| [CONSONANTS, VOWELS][at as usize % 2]);
        alphabets.map(|alphabet| char::from(letters.pick(alphabet))).collect()
    }

    fn name(&mut self, vocabulary: Vocabulary) -> String {
        let mut word = self.word(vocabulary);
        word[..1].make_ascii_uppercase();
        word
    }

    fn text(&mut self, words: u64) -> String {
        Vec::from_iter((0..words).map(|_| self.word(Vocabulary::Words))).join(" ")
    }

    /// An order's line, and its amount in cents. The shop has a million products, which sell equally well.
    fn line(&mut self) -> (Value, u64) {
        let mut product = Draw::new(!self.below(1_000_000));
        let (quantity, cents) = (self.pick(&[1, 1, 1, 2, 3]), 199 + 100 * product.below(150));
        let words = 2 + product.below(5);
        let line = Item::new()
            .with("sku", product.token(CAPITALS, 10))
            .with(
                "title",
                format!("{} {}", product.name(Vocabulary::LastNames), product.text(words)),
            )
            .with("quantity", quantity as i64)
            .with("unitPrice", money(cents));
        (Value::M(line.0), quantity * cents)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use forebay_core::item::size::item_size_bytes;

    use super::*;

    #[test]
    fn orders_are_valid_items_of_the_stated_mean_size_and_depend_only_on_their_seed() {
        let bytes: usize = (0..4000).map(|seed| item_size_bytes(&order(seed).0)).sum();
        assert!((bytes / 4000).abs_diff(ORDER_BYTES) <= 8, "{}", bytes / 4000);
        assert_eq!(order(7).to_bytes().unwrap(), order(7).to_bytes().unwrap());
        assert_ne!(order(7), order(8));
    }

    #[test]
    fn the_most_frequent_16_kib_of_words_are_less_than_three_fifths_of_the_text_of_other_orders() {
        let words = |seeds: std::ops::Range<u64>| {
            let notes =
                seeds.map(|seed| order(seed).get("note").unwrap().as_str().unwrap().to_owned());
            notes.flat_map(|note| Vec::from_iter(note.split(' ').map(str::to_owned)))
        };
        let mut counts = HashMap::<String, usize>::new();
        words(0..4000).for_each(|word| *counts.entry(word).or_default() += 1);
        let mut ranked = Vec::from_iter(counts.iter().map(|(word, count)| (*count, word.clone())));
        ranked.sort_unstable_by(|a, b| b.cmp(a));
        let mut bytes = 0;
        for (_, word) in ranked {
            bytes += word.len();
            if bytes > 16 << 10 {
                counts.remove(&word);
            }
        }
        let (known, all) = words(4000..6000).fold((0, 0), |(known, all), word| {
            (known + word.len() * usize::from(counts.contains_key(&word)), all + word.len())
        });
        assert!(known * 5 < all * 3, "{known} of {all} bytes");
    }
}
