// The NUMA domains of a node's ranks, as hpcai/comm/base/domains.py finds them.
#pragma once
#include <algorithm>
#include <numeric>
#include <vector>

namespace hpcai::cpu {

using Ranks = std::vector<int>;

struct Domains {
    // One domain.
    explicit Domains(int size) : of(size), order(size) {
        std::iota(order.begin(), order.end(), 0);
        ranks.push_back(order);
    }

    // Each rank must be in exactly one list.
    explicit Domains(const std::vector<Ranks>& lists) : ranks(lists) {
        for (const Ranks& list : lists) order.insert(order.end(), list.begin(), list.end());
        of.resize(order.size());
        for (int domain = 0; domain < count(); ++domain)
            for (const int rank : ranks[domain]) of[rank] = domain;
    }

    int count() const { return int(ranks.size()); }

    // The number of ranks in the smallest domain.
    int smallest() const {
        std::size_t fewest = order.size();
        for (const Ranks& list : ranks) fewest = std::min(fewest, list.size());
        return int(fewest);
    }

    // For each rank, the rank at its position in the previous domain; -1 without one in all domains.
    Ranks predecessors() const {
        Ranks before(order.size(), -1);
        for (int domain = 1; domain < count(); ++domain)
            for (int position = 0; position < smallest(); ++position)
                before[ranks[domain][position]] = ranks[domain - 1][position];
        return before;
    }

    std::vector<Ranks> ranks;  // of each domain
    std::vector<int> of;       // the domain of each rank
    Ranks order;               // of every fold: domain by domain
};

}  // namespace hpcai::cpu
