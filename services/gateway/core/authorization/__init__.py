"""Decides who may make a call, and what each user may see."""
