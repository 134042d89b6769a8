"""The pages of `JobAdmin`: the list with its search and actions, the page of one job, and the enqueue form."""
