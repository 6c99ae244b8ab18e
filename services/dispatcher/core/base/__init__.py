"""Definitions that every layer uses: object lookup, request results, records, pacing, and the rules of features."""
