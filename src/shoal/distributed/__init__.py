"""Membership and collectives: single, static, virtual and elastic worlds."""
