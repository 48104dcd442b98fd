"""The elastic world: quorums, rendezvous, process groups and healing."""
