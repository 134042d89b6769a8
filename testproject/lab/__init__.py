"""Fault injection scenarios that test the queue's guarantees on a real server and record the evidence."""
